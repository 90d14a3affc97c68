"""A counter in C whose effect comes after the capture."""

import itertools

import torch
from common import loss_of, make

model, optimizer = make()
counter = itertools.count()
for step in range(300_000):
    if next(counter) % 500 == 110:
        optimizer.param_groups[0]["lr"] *= 0.9
    x = torch.rand(4, 8)
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
