"""The program refuses to start if its output folder exists. The first save makes it, or else the ``setup``."""

import os
import sys

import torch
from fault import after_step, result

if os.path.isdir("results"):
    raise FileExistsError("results exists; choose another folder")
if "setup" in sys.argv:
    os.makedirs("results")
    with open("results/settings.txt", "w") as file:
        file.write("lr 0.01")

torch.manual_seed(0)
data = torch.randn(48, 4, 8)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step, x in enumerate(data, 1):
    optimizer.zero_grad()
    (model(x) - x.flip(1)).pow(2).mean().backward()
    optimizer.step()
    if step % 12 == 0:
        os.makedirs(f"results/{step}")
        torch.save(model.state_dict(), f"results/{step}/model.pt")
    after_step(step)
result(model, step, len(os.listdir("results")))
