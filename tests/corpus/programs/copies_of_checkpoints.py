"""Each start takes the next free folder, and keeps its three newest checkpoints there. Links count as one file."""

import glob
import os

import torch
from fault import after_step, result

out = f"output/run{len(glob.glob('output/run*'))}"
os.makedirs(out)
torch.manual_seed(0)
data = torch.randn(48, 4, 8)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step, x in enumerate(data, 1):
    optimizer.zero_grad()
    (model(x) - x.flip(1)).pow(2).mean().backward()
    optimizer.step()
    if step % 13 == 0:
        torch.save(model.state_dict(), f"{out}/step{step}.pt")
        for old in sorted(glob.glob(f"{out}/step*.pt"))[:-3]:
            os.remove(old)
    after_step(step)
result(model, step, len({os.stat(path).st_ino for path in glob.glob("output/run*/step*.pt")}))
