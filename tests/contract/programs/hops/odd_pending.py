"""A value waits on the interpreter's stack while an epoch runs."""

import torch
from common import loss_of, make

model, optimizer = make()


def epoch():
    for _ in range(111):
        x = torch.rand(4, 8)
        loss = loss_of(model(x), x)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return loss.item()


total = 0.0
while True:
    total += epoch()
    print(total)
