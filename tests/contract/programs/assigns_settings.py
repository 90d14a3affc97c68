"""``assigns_settings.py STEPS``: besides its scheduler, the loop changes the weight decay and the learning rate."""

import sys

import torch
from common import FEATURES, finish, net

steps = int(sys.argv[1])
torch.manual_seed(0)
model = net()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
for step in range(1, steps + 1):
    optimizer.zero_grad()
    model(torch.randn(8, FEATURES)).square().mean().backward()
    optimizer.step()
    scheduler.step()
    if step == 5:
        optimizer.param_groups[0]["weight_decay"] = 0.3
        optimizer.param_groups[0]["lr"] *= 0.3
finish(model, optimizer, step)
