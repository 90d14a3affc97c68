"""Replicas with unequal shards sum their tokens and their loss in each step, and a validation in every tenth step.
Rank 2 stalls once in step 25 (``STALLS_IN``), so that a test can remove it there. The program ends like
``quorum_ddp.py``.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import lmres


def total(tensor):
    dist.all_reduce(tensor)
    return tensor


out, pause = Path(sys.argv[1]), float(sys.argv[2])
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
validation = torch.arange(30.0).chunk(world)[rank]  # the loss of each sample; their mean is 14.5
for step in range(1, 1 << 20):
    if (rank, step) == (2, int(os.environ.get("STALLS_IN", "25"))) and not (out / "stalls").exists():
        (out / "stalls").touch()
        time.sleep(1000)
    inputs = torch.ones(10 * (rank + 1), 4)
    tokens = total(torch.tensor(len(inputs)))  # figure: tokens
    optimizer.zero_grad()
    loss = (model(inputs) - 3).square().sum() / tokens
    (loss * world).backward()
    norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 100)
    optimizer.step()
    logged = total(loss.detach().clone())  # figure: loss
    note = {"step": step, "pid": os.getpid(), "tokens": int(tokens), "loss": float(logged), "norm": float(norm)}
    note["replicas"] = lmres.session().live_replicas, lmres.session().total_replicas
    if step % 10 == 0:
        with torch.no_grad():
            model.module(inputs)
        sums = total(torch.tensor([validation.sum(), len(validation)]))  # figure: validation
        note["validation"] = float(sums[0] / sums[1]), float(sums[1])
    with open(out / f"{rank}.jsonl", "a") as notes:
        notes.write(json.dumps(note) + "\n")
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)  # figure: stop
    if told:
        break
    time.sleep(pause)
