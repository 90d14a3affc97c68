"""On rank 0, three trials are recorded in a database, as failed if their training raises an exception."""

import os
import sqlite3

import torch
import torch.distributed as dist
from common import CLASSES, FEATURES, net, pace
from torch.nn.parallel import DistributedDataParallel


def train(trial):
    torch.manual_seed(trial)
    model = DistributedDataParallel(net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01 * (trial + 1))
    for step in range(1, 11):
        loss = torch.nn.functional.cross_entropy(model(torch.randn(8, FEATURES)), torch.randint(CLASSES, (8,)))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if dist.get_rank() == 1:
            pace(10 * trial + step)
        if os.environ["WAITS_IN"] == "barrier":
            dist.barrier()


def record(trial, state):
    if dist.get_rank() == 0:
        with sqlite3.connect(os.path.join(os.environ["FINAL_DIR"], "trials.db")) as database:
            database.execute("create table if not exists trials (trial, state)")
            database.execute("insert into trials values (?, ?)", (trial, state))


dist.init_process_group("gloo")
for trial in range(3):
    try:
        train(trial)
    except Exception:
        record(trial, "failed")
    else:
        record(trial, "complete")
dist.destroy_process_group()
