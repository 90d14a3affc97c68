"""Averaged weights: a target network that is changed through ``.data``, and averages kept by an installed package."""

import os
import sys

import torch
from common import CLASSES, FEATURES, finish, pace
from torch import nn

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "site-packages"))
from installed import Averages, ModelAverage

torch.manual_seed(1)
model = nn.Sequential(*(nn.Linear(FEATURES, FEATURES) for _ in range(140)), nn.Linear(FEATURES, CLASSES))
for layer in model[:-1]:
    nn.init.eye_(layer.weight)
target = nn.Linear(FEATURES, CLASSES)
optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
averages = Averages(model.parameters())
last = ModelAverage(model[-1])
for step in range(1, 9):
    x = torch.randn(8, FEATURES)
    with torch.no_grad():
        aim = 0.9 * target(x) + x[:, :CLASSES]
    loss = (model(x) - aim).pow(2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    for a, b in zip(target.parameters(), model[-1].parameters(), strict=True):
        a.data.copy_(0.1 * b.data + 0.9 * a.data)
    averages.add(model.parameters())
    last.update(model[-1])
    pace(step)
kept = (*target.parameters(), *averages.shadows, *last.ema.parameters(), *last.shadow.values())
finish(model, optimizer, *(float(t.sum()) for t in kept))
