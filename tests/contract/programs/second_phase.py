"""One function trains a head with SGD, and then all with AdamW and a schedule that are made in between."""

import torch
from common import FEATURES, finish, net


def fit(optimizer, steps, schedule=None):
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(16, FEATURES)).square().mean().backward()
        optimizer.step()
        if schedule:
            schedule.step()


torch.manual_seed(0)
model = net()
model[0].requires_grad_(False)
optimizer = torch.optim.SGD(model[4].parameters(), lr=0.05, momentum=0.9)
fit(optimizer, 5)
model.requires_grad_(True)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=10)
fit(optimizer, 10, schedule)
finish(model, optimizer, schedule.get_last_lr())
