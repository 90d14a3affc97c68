"""The set-up removes the folder of an earlier run, and makes it anew."""

import os
import shutil
from pathlib import Path

import torch
from fault import after_step, result

if os.path.exists("out"):
    shutil.rmtree("out")
Path("out/saved").mkdir(parents=True)
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
with open("out/log1.tsv", "x", buffering=1) as log:
    for step in range(1, 41):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).pow(2).mean().backward()
        optimizer.step()
        print(f"step {step}", file=log)
        if step % 3 == 0:
            torch.save(model.state_dict(), f"out/saved/{step}.pt")
        after_step(step)
result(model, step, len(os.listdir("out/saved")))
