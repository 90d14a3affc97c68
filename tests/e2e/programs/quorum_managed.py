"""HSDP with ``lmres.quorum.Manager``: the program sees only its own replica, in which the model is sharded. Each rank
notes every step. It ends when there is a file ``stop``. A file ``wait N`` keeps replica N from joining, and
``slow`` slows all down, and ``slow PID`` one process.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from lmres.quorum import Manager, Optimizer, ProcessGroupGloo

out, replica = Path(sys.argv[1]), int(os.environ["REPLICA_GROUP_ID"])
dist.init_process_group("gloo")
rank = dist.get_rank() + replica * dist.get_world_size()
width = int(os.environ.get("WIDTH", "256"))
model = nn.Sequential(nn.Linear(64, width), nn.Tanh(), nn.Linear(width, 64))
fully_shard(model[0])
fully_shard(model)
inner = torch.optim.AdamW(model.parameters(), lr=1e-3)


def load_state_dict(state):
    model.load_state_dict(state["model"])
    inner.load_state_dict(state["optim"])


def state_dict():
    dist.barrier()  # as one that gathers shards
    return {"model": model.state_dict(), "optim": inner.state_dict()}


while (out / f"wait {replica}").exists():
    time.sleep(0.05)
manager = Manager(
    pg=ProcessGroupGloo(),
    load_state_dict=load_state_dict,
    state_dict=state_dict,
    replica_id=f"train_{replica}",
)
optimizer = Optimizer(manager, inner)
for module in (model[0], model):
    module.set_all_reduce_hook(lambda gradient: manager.allreduce(gradient).wait())

with open(out / f"{rank}.jsonl", "a", buffering=1) as notes:
    is_over = torch.zeros(1)
    while not is_over:
        optimizer.zero_grad()
        (model(torch.randn(8, 64)) - 1).square().mean().backward()
        optimizer.step()
        state = b"".join(p.to_local().detach().numpy().tobytes() for p in model.parameters())
        digest = hashlib.sha256(state).hexdigest()[:12]
        note = {"step": manager.current_step(), "pid": os.getpid(), "digest": digest}
        note["updates"] = int(next(iter(inner.state.values()))["step"])
        notes.write(json.dumps({**note, "replicas": manager.num_participants()}) + "\n")
        is_over[0] = (out / "stop").exists()
        dist.all_reduce(is_over)
        manager.allreduce(is_over).wait()
        time.sleep(1.0 if (out / "slow").exists() else 0.15 if (out / f"slow {os.getpid()}").exists() else 0.01)
