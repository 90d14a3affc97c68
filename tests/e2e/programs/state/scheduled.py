"""A DDP program with epochs and a learning rate that falls with each step.

Each rank prints ``STEP N EPOCH RATE ROW ...`` for each step, where N is the program's own count.
"""

import argparse
import math
import random

import torch
import torch.distributed as dist
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler

ROWS, BATCH, EPOCHS, RATE = 200, 4, 3, 0.1

options = argparse.ArgumentParser()
options.add_argument("loop", choices=["epochs", "steps", "counted", "slices", "lists"])
options.add_argument("schedule", choices=["cosine", "lambda", "cycle", "formula", "fraction"])
options.add_argument("--total", type=int, help="instead of the steps of all epochs")
args = options.parse_args()

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
sampler = DistributedSampler(range(ROWS))
loader = DataLoader(range(ROWS), BATCH, sampler=sampler)
steps_per_epoch = len(loader)
total = args.total or EPOCHS * steps_per_epoch


def factor(done):
    return (1 + math.cos(math.pi * done / total)) / 2


schedule = None
if args.schedule == "cosine":
    schedule = lr_scheduler.CosineAnnealingLR(optimizer, total)
elif args.schedule == "lambda":
    schedule = lr_scheduler.LambdaLR(optimizer, factor)
elif args.schedule == "cycle":
    schedule = lr_scheduler.OneCycleLR(optimizer, RATE, total_steps=total)


def train(step, epoch, rows, at=0):
    if args.schedule == "formula":
        optimizer.param_groups[0]["lr"] = RATE * factor(step)
    elif args.schedule == "fraction":
        optimizer.param_groups[0]["lr"] = RATE * factor((epoch + at / len(loader)) / EPOCHS * total)
    optimizer.zero_grad()
    model(rows[:, None].sin()).square().mean().backward()
    print("STEP", step, epoch, optimizer.param_groups[0]["lr"], *rows.tolist(), flush=True)
    optimizer.step()
    if schedule is not None:
        schedule.step()


def endless():
    for epoch in range(1 << 30):
        sampler.set_epoch(epoch)
        for rows in loader:
            yield epoch, rows


def by_epochs():
    step = 0
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for at, rows in enumerate(loader):
            train(step, epoch, rows, at)
            step += 1
            if step >= total:
                return


def by_steps():
    batches = endless()
    for step in range(total):
        train(step, *next(batches))


def by_count():
    for step, (epoch, rows) in enumerate(endless()):
        train(step, epoch, rows)
        if step + 1 >= total:
            break


def by_slices():
    step = 0
    for epoch in range(EPOCHS):
        order = torch.randperm(ROWS, generator=torch.Generator().manual_seed(epoch))[rank::world]
        for first in range(0, len(order), BATCH):
            train(step, epoch, order[first : first + BATCH])
            step += 1


def by_lists():
    """Each rank also counts the rows that it has trained on."""
    step = own_rows = 0
    for epoch in range(EPOCHS):
        mine = random.Random(epoch).sample(range(ROWS), ROWS)[rank::world]
        for first in range(0, len(mine), BATCH):
            train(step, epoch, torch.tensor(mine[first : first + BATCH]))
            own_rows += sum(mine[first : first + BATCH])
            step += 1
    print("OWN 0", own_rows)


loops = {"epochs": by_epochs, "steps": by_steps, "counted": by_count, "slices": by_slices, "lists": by_lists}
loops[args.loop]()
dist.barrier()
dist.destroy_process_group()
