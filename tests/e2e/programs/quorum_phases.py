"""A DDP program with a warm-up, and then with data that its loop divides among the ranks: by a loader that each epoch
makes, by a range with a stride, and by a generator. Each rank notes its rows. It ends like ``quorum_ddp.py``."""

import hashlib
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

out, pause = Path(sys.argv[1]), float(sys.argv[2])
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.5)
steps = itertools.count(1)


def train(row, **rows):
    optimizer.zero_grad()
    model(row.sin()).square().mean().backward()
    optimizer.step()
    digest = hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()[:12]
    with open(out / f"{rank}.jsonl", "a") as notes:
        notes.write(
            json.dumps({"step": next(steps), "pid": os.getpid(), "digest": digest, "row": int(row), **rows}) + "\n"
        )
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    time.sleep(pause)
    return bool(told)


def counted(shard):
    for at in itertools.count():
        yield [at, shard[0]]


def train_epochs(stream):
    for epoch in itertools.count():
        loader = DataLoader(range(14), sampler=DistributedSampler(range(14), shuffle=False))
        for row in loader:
            if train(row, epoch=epoch, strided=next(strided), stream=next(stream)):
                return


strided = iter(range(rank, 1 << 30, world))
for _ in range(6):  # longer than the first comparisons of the variables
    train(torch.ones(1))
train_epochs(counted([rank]))
