"""A stream in the program's own process that draws from torch's generator: BUFFER DROPOUT."""

import sys

import torch
from common import finish
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

BUFFER, DROPOUT = int(sys.argv[1]), float(sys.argv[2])


class Shuffled(IterableDataset):
    def __iter__(self):
        buffer = []
        while True:
            buffer.append(torch.randn(8))
            if len(buffer) > BUFFER:
                yield buffer.pop(int(torch.randint(len(buffer), ())))


torch.manual_seed(1)
model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(DROPOUT), nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
for step, x in enumerate(DataLoader(Shuffled(), batch_size=4), 1):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    if step == 50:
        break
finish(model, optimizer, step)
