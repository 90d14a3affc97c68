"""Each epoch needs the output of a command. A resume skips that command, so the program raises."""

import subprocess

import torch
from common import FEATURES, net, pace

model = net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for epoch in range(100):
    for step in range(int(subprocess.check_output(["echo", "1000"]))):
        model(torch.randn(4, FEATURES)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        pace(1000 * epoch + step + 1)
