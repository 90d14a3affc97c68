"""Each start makes a folder named by the time, saves best.pt there, and loads it at the end."""

import datetime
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


folder = datetime.datetime.now().strftime("out/%H%M%S.%f")
os.makedirs(folder, exist_ok=True)
best = 1e9
for step in range(40):
    train(torch.randn(8, 4))
    if abs(step - 10) < best:  # the validation loss is best at step 10
        best = abs(step - 10)
        torch.save(model.state_dict(), f"{folder}/best.pt")
    after_step(step + 1)
model.load_state_dict(torch.load(f"{folder}/best.pt"))
result(model, os.listdir(folder))
