"""Each start makes the next free folder results/NNN."""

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


os.makedirs("results", exist_ok=True)
folder = f"results/{len(os.listdir('results')):03d}"
os.makedirs(folder)
for step in range(40):
    train(torch.randn(8, 4))
    after_step(step + 1)
result(model)
