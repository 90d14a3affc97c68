"""The setup leaves a suspended ``parameters()`` iterator in a variable.

Its set of visited modules is a shorter path to the inner layers than their names, and has another order at each start.
"""

import os

import torch
from common import finish
from torch import nn

torch.manual_seed(1)
os.spare = [nn.Identity() for _ in range(7 * int(os.environ["LMRES_GENERATION"]))]  # moves the layers in memory
encoder = nn.Sequential(
    *(nn.Sequential(nn.Linear(4, 4), *(nn.Dropout(0.1) for _ in range(number))) for number in range(6))
)
for _ in range(8):
    encoder = nn.Sequential(encoder)
parameters = encoder.requires_grad_(False).parameters()
for _ in range(9):
    dtype = next(parameters).dtype
model = nn.Linear(4, 4, dtype=dtype)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
for _ in range(12):
    optimizer.zero_grad()
    model(encoder(torch.randn(4, 4))).square().mean().backward()
    optimizer.step()
finish(model, optimizer, 12)
