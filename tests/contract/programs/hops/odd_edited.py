"""After the first failure, a function of the program has other code with the same result."""

import os

import torch
from common import loss_of, make

model, optimizer = make()
size = (lambda: 4) if os.environ["LMRES_GENERATION"] == "1" else (lambda: len("four"))
for step in range(300_000):
    x = torch.rand(size(), 8)
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
