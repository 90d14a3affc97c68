"""As litgpt: continues from its own checkpoint, and counts its steps in a monitor that raises unless they rise."""

import os

import torch
import torch.nn.functional as F
from common import Rows, finish, net
from lightning.fabric.utilities.throughput import Throughput

torch.manual_seed(1)
model, rows, monitor, step = net(), Rows(), Throughput(), 0
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
if os.path.exists("step"):
    step = torch.load("step")
while step < 9:
    torch.save(step, "step")
    F.cross_entropy(model(rows.x), rows.y).backward()
    optimizer.step()
    optimizer.zero_grad()
    step += 1
    monitor.update(time=step, batches=step, samples=step * len(rows))
finish(model, optimizer, step)
