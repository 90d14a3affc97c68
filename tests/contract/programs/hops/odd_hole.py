"""A counter in the global state of an installed package, whose value reaches no variable."""

import json

import torch
from common import loss_of, make

model, optimizer = make()
json.calls = 0
for step in range(300_000):
    json.calls += 1
    if json.calls % 1110 == 0:
        optimizer.param_groups[0]["lr"] *= 0.9
    x = torch.rand(4, 8)
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
