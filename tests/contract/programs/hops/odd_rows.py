"""Variables hold rows of a data set that is too long to be noted. A hop must not write into them."""

import random

import torch
from common import loss_of, make

rows = [{"x": [random.random() for _ in range(8)]} for _ in range(20_000)]
model, optimizer = make()
for step in range(300_000):
    row = rows[step % 37 * 7 + 1]
    x = torch.tensor([row["x"]])
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
