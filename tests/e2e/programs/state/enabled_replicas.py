"""``enabled_replicas.py LAYOUT DIRECTORY STEPS``: ``lmres.enable`` on ranks that begin with the same parameters.

LAYOUT: ``ddp``; ``drifting``, without DDP; ``writer leaves out``, in which rank 0 does not save the second step.
Each rank prints ``STATE STEP DIGEST`` at its start and after each step.
"""

import hashlib
import sys

import torch
import torch.distributed as dist
from common import bits
from torch import nn

import lmres
from lmres.enabled import files, sharing

LAYOUT, DIRECTORY, STEPS = sys.argv[1:]
files.SLOW_WRITE_BASE_S = sharing.WRITER_START_TIMEOUT_S = 60  # a busy machine must not change the result


def report(step):
    found = [] if layer.weight.grad is None else [layer.weight.grad]
    found += [layer.weight, *(value for _, value in sorted(optimizer.state.get(layer.weight, {}).items()))]
    print(f"STATE {step} {hashlib.sha256(b''.join(map(bits, [*found, torch.get_rng_state()]))).hexdigest()[:16]}")


dist.init_process_group("gloo")
torch.manual_seed(1)
layer = nn.Linear(256, 256, bias=False)
model = layer if LAYOUT == "drifting" else nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(100 + dist.get_rank())

session = lmres.enable(model, optimizer, DIRECTORY)
report(session.resume_step)
for step in range(session.resume_step, int(STEPS)):
    if step == 1 and LAYOUT == "writer leaves out":
        session._files.wait()
        sharing.WRITER_START_TIMEOUT_S = 0.1
        if dist.get_rank() == 0:
            session.detach()
    optimizer.zero_grad()
    model(torch.randn(4, 256)).square().mean().backward()
    session.checkpoint()
    optimizer.step()
    report(step + 1)
session._files.wait()  # the test's launcher ends a process without the hooks of an exit
dist.barrier()
dist.destroy_process_group()
