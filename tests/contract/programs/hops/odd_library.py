"""A counter in the globals of another module."""

import ticks
import torch
from common import loss_of, make

model, optimizer = make()

for step in range(300_000):
    if ticks.tick() % 500 == 110:
        optimizer.param_groups[0]["lr"] *= 0.9
    x = torch.rand(4, 8)
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
