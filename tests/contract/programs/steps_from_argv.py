"""The end of the loop comes from the command line, and no variable holds it."""

import sys

import torch
from common import FEATURES, finish, net

torch.manual_seed(0)
model = net()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(1, int(sys.argv[1]) + 1):
    optimizer.zero_grad()
    model(torch.randn(8, FEATURES)).square().mean().backward()
    optimizer.step()
finish(model, optimizer, step)
