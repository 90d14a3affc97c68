"""The log is logs/<uuid>.txt, named anew at each start. It begins with the settings, and each line opens it again."""

import os
import uuid

import torch
from fault import after_step, result


def open_log():
    os.makedirs("logs", exist_ok=True)
    path = f"logs/{uuid.uuid4()}.txt"

    def log(text):
        with open(path, "a") as f:
            print(text, file=f)

    return path, log


path, log = open_log()
log(f"torch {torch.__version__}, learning rate 0.01")
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step in range(1, 41):
    loss = model(torch.randn(8, 4)).pow(2).mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    log(f"step {step} loss {loss.item():.4f}")
    after_step(step)
result(model, step, len({line for line in open(path) if line.startswith("step")}), "steps in the log")
