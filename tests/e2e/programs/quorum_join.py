"""A program that trains within DDP's ``join()``, and notes each epoch as a step. It ends like ``quorum_ddp.py``.
With ``UNEVEN`` higher ranks have more data at first. From epoch 3 on lower ones have, and rank 0 waits there to be
killed when it is the last with data.
"""

import hashlib
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn


class Counting(nn.Module):
    """The gradient of ``steps`` is -1 on each rank that trains."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8))
        self.steps, self.unused = nn.Parameter(torch.zeros(())), nn.Linear(8, 8)

    def forward(self, batch):
        return (self.layers(batch) - batch).square().mean() / 100 - self.steps


def note(digest):
    notes.write(json.dumps({"step": epoch, "pid": os.getpid(), "digest": digest}) + "\n")


out, pause, is_uneven = sys.argv[1], float(sys.argv[2]), "UNEVEN" in os.environ
dist.init_process_group("gloo")
rank = dist.get_rank()
notes = open(f"{out}/{rank}.jsonl", "a", buffering=1)  # noqa: SIM115
torch.manual_seed(rank)
model = nn.parallel.DistributedDataParallel(Counting(), find_unused_parameters=True)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
joined = model.join(divide_by_initial_world_size=not is_uneven)
for epoch in itertools.count(1):
    before = model.module.steps.item()
    with joined:
        for batch in range(4 - (rank if epoch > 2 else 2 - rank) * is_uneven):
            optimizer.zero_grad()
            loss = model(torch.randn(4, 8))
            if is_uneven and (epoch, batch) == (3, 3):
                note(None)
                time.sleep(1000)
            loss.backward()
            optimizer.step()
            time.sleep(pause)
    made = model.module.steps.item() - before
    assert abs(made - (3 if is_uneven and epoch >= 3 else 4)) < 1e-3, made
    note(hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()[:12])
    told = torch.tensor(int(Path(out, "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
