"""Global settings that no variable shows: one set once, one set again and again."""

import os

import torch
from common import loss_of, make

model, optimizer = make()
os.environ["SCALE"] = "1"
for step in range(300_000):
    step == 500 and torch.set_flush_denormal(True)
    if step % 450 == 0:
        os.environ["SCALE"] = str(1 + step / 1e5)
    x = torch.rand(4, 8)
    if step % 50 == 40:
        print(os.environ["SCALE"], str(torch.tensor(1e-40) * 1))
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
