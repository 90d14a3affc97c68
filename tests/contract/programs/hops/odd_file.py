"""A file that is read line by line."""

import tempfile

import torch
from common import loss_of, make

model, optimizer = make()
file = tempfile.TemporaryFile("w+")
file.writelines(f"{i * 37 % 101}\n" for i in range(30_000))
file.seek(0)
for step in range(300_000):
    x = torch.rand(4, 8) * int(next(file)) / 100
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
