"""Loader workers that persist and draw: KIND. Each epoch breaks off its pass, and then evaluates a whole one."""

import sys

import torch
from common import finish
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset


class Table(Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return torch.randn(8) + index


class Generated(IterableDataset):
    """Counts a pass after its last row."""

    passes = 0

    def __iter__(self):
        for index in range(4):
            yield torch.randn(8) + index + self.passes
        self.passes += 1


class Listed(IterableDataset):
    """Counts a pass, and draws its rows, before the first one."""

    passes = 0

    def __iter__(self):
        self.passes += 1
        return iter([torch.randn(8) + self.passes for _ in range(4)])


torch.manual_seed(1)
kind = {"table": Table, "generated": Generated, "listed": Listed}[sys.argv[1]]
train, test = (DataLoader(kind(), num_workers=2, persistent_workers=True) for _ in range(2))
model = nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
seen = 0.0
for _ in range(3):
    for number, x in enumerate(train, 1):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if number == 3:
            break
    seen += sum(float(x.sum()) for x in test)
finish(model, optimizer, seen)
