"""The program keeps its parameter groups in a variable and loads its own checkpoint, which gives the optimizer new
ones."""

import os

import torch
from fault import after_step, result

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
groups = [{"params": list(model.parameters())}]
optimizer = torch.optim.AdamW(groups, 0.01)


def train(x):
    optimizer.zero_grad()
    model(x).pow(2).mean().backward()
    optimizer.step()


first = 0
if os.path.exists("last.pt"):
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first = saved["step"]
for step in range(first, 40):
    for group in optimizer.param_groups:
        group["lr"] = 0.01 / (step + 1)
    train(torch.randn(8, 4))
    if step == 19:
        torch.save(dict(model=model.state_dict(), optimizer=optimizer.state_dict(), step=20), "last.pt")
    after_step(step + 1)
result(model)
