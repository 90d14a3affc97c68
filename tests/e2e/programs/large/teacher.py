"""Rank 0 runs a teacher in a loop of its own, with no optimizer. Rank 1 trains a student, and accumulates three batches
in a step. An epoch has a number of batches (the argument) that need not be a multiple of three."""

import sys

import torch
import torch.distributed as dist
from fault import die_once, pause, result

BATCHES = int(sys.argv[1])


def teach(model, data):
    for _ in range(3):
        for x in data:
            with torch.no_grad():
                logits = model(x)
            dist.send(logits, 1)


def learn(model, data):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    step = 0
    for _ in range(3):
        for batches in data.split(3):
            for x in batches:
                target = torch.empty_like(x)
                dist.recv(target, 0)
                (model(x) - target).pow(2).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            with open("steps1.log", "a") as log:
                print(step, file=log)
            pause()
            die_once(step == 40)


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
net = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 8))
(learn if dist.get_rank() else teach)(net, torch.randn(BATCHES, 4, 8, generator=torch.Generator().manual_seed(5)))
dist.barrier()
with open("steps1.log") as steps:
    result(net, steps.read().split().count("5"))
dist.destroy_process_group()
