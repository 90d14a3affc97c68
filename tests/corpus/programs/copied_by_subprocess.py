"""Every eighth step saves latest.pt and lets `cp` put it into an archive, as others call rsync or a cloud's tool."""

import os
import subprocess

import torch
from fault import after_step, result

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
os.makedirs("archive", exist_ok=True)


def save(step):
    torch.save({"model": model.state_dict(), "step": step}, "latest.pt")
    subprocess.run(["cp", "latest.pt", f"archive/{step:02d}.pt"], check=True)


for step in range(1, 41):
    loss = model(torch.randn(8, 4)).pow(2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step % 8 == 0:
        save(step)
    after_step(step)
result(model, step)
