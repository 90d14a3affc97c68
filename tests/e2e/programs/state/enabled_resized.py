"""``enabled_resized.py LAYOUT DIRECTORY STEPS SEEDS``: ``lmres.enable`` with 7 rows, tied weights and averaged weights.

Each rank prints ``STATE STEP DIGEST`` of the whole tensors before and after its steps, and ``DRAWS STEP NUMBER``.
SEEDS: ``one`` for all ranks, or ``own``.
"""

import hashlib
import sys

import torch
import torch.distributed as dist
from common import bits
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import lmres

LAYOUT, DIRECTORY, STEPS, SEEDS = sys.argv[1:]


class Means(dict):
    def state_dict(self):
        return dict(self)

    def load_state_dict(self, state):
        self.update(state)


def report(step):
    found = [*model.parameters(), *means.values()]
    found += [value for each in model.parameters() for _, value in sorted(optimizer.state.get(each, {}).items())]
    whole = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in found]
    print(f"STATE {step} {hashlib.sha256(b''.join(map(bits, whole))).hexdigest()[:16]} {schedule.get_last_lr()}")


dist.init_process_group("gloo")
torch.manual_seed(1)
model = nn.Sequential(nn.Embedding(7, 12), nn.Linear(12, 12), nn.Linear(12, 7))
model[2].weight = model[0].weight
if LAYOUT == "fsdp2":
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
elif LAYOUT == "ddp":
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
means = Means({name: each.detach().clone() for name, each in model.named_parameters()})
torch.manual_seed(100 + dist.get_rank() * (SEEDS == "own"))

session = lmres.enable(model, optimizer, DIRECTORY)
session.add_state("schedule", schedule)
session.add_state("means", means)
report(session.resume_step)
for step in range(session.resume_step, int(STEPS)):
    print(f"DRAWS {step} {torch.rand(()).item()}")
    optimizer.zero_grad()
    model(torch.randint(7, (4, 5))).square().mean().backward()
    session.checkpoint()
    optimizer.step()
    schedule.step()
    for name, each in model.named_parameters():
        means[name].lerp_(each.detach(), 0.25)
report(STEPS)
session._files.wait()  # the test's launcher ends a process without the hooks of an exit
dist.barrier()
dist.destroy_process_group()
