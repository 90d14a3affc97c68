"""The program continues from a checkpoint of its own, whose weights it saved as float16."""

import os

import torch
from fault import after_step, result

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)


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
    train(torch.randn(8, 4, generator=torch.Generator().manual_seed(step)))
    if step == 19:
        weights = {name: value.half() for name, value in model.state_dict().items()}
        torch.save(dict(model=weights, optimizer=optimizer.state_dict(), step=20), "last.pt")
    after_step(step + 1)
result(model)
