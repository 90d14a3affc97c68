"""A program with its own checkpoints, and data in an order that comes from the process's generator. Selected by name:
a checkpoint after each epoch, or after every 5 steps, when the program begins a new epoch. Or (``place``) the program
continues in the same epoch, whose order depends only on its number."""

import itertools
import os
import sys

import torch
import torch.nn.functional as F
from common import Rows, finish, net, pace
from torch.utils.data import DataLoader

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "site-packages"))
from installed import ahead_of


def endless(loader):
    while True:
        yield from loader


def ahead(loader):
    """As Accelerate does it: one batch waits in the wrapper, where no variable of the program shows it."""
    while True:
        yield from ahead_of(loader)


def rest(step, **more):
    for epoch in itertools.count(step // 6):
        order = torch.randperm(48, generator=torch.Generator().manual_seed(epoch)).view(6, 8).tolist()
        yield from DataLoader(Rows(48), batch_sampler=order[step % 6 :], **more)
        step = 0


kind, workers = sys.argv[1], int(sys.argv[2])
torch.manual_seed(1)
model = net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
step = 0
if os.path.exists("last.pt"):
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    step = saved["step"]
if kind == "place":
    batches = rest(step, num_workers=workers)
elif kind == "ahead":
    batches = ahead(DataLoader(Rows(48), batch_size=8, shuffle=True, generator=torch.Generator().manual_seed(3)))
else:
    batches = endless(DataLoader(Rows(48), batch_size=8, shuffle=True, num_workers=workers))
every = 6 if kind in ("epochs", "ahead") else 5
while step < 18:
    x, y = next(batches)
    loss = F.cross_entropy(model(x), y)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    step += 1
    pace(step)
    if step % every == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "last.pt")
finish(model, optimizer, step)
