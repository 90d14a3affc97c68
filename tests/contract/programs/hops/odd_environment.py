"""A counter in an environment variable, whose value reaches no variable."""

import os

import torch
from common import loss_of, make

model, optimizer = make()
os.environ["N"] = "0"
for step in range(300_000):
    os.environ["N"] = str(int(os.environ["N"]) + 1)
    if int(os.environ["N"]) % 1110 == 0:
        optimizer.param_groups[0]["lr"] *= 0.9
    x = torch.rand(4, 8)
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
