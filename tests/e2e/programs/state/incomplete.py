"""``incomplete.py FOLDER [saves]``: a running hash scales the inputs, and no snapshot can hold its state.

With ``saves``, the program's own checkpoint has what it needs to compute that hash again.
"""

import hashlib
import os
import sys

import torch
from common import FEATURES, finish, net, pace

path = os.path.join(sys.argv[1], "own.pt")
torch.manual_seed(0)
model = net()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
running = hashlib.sha256()
start = 0
if os.path.exists(path):
    saved = torch.load(path)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    torch.set_rng_state(saved["rng"])
    start = saved["step"]
    running.update(b"x" * start)
for step in range(start + 1, 31):
    running.update(b"x")
    optimizer.zero_grad()
    model(torch.randn(8, FEATURES) * running.digest()[0] / 255).square().mean().backward()
    optimizer.step()
    if "saves" in sys.argv and step % 10 == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
        torch.save({**state, "rng": torch.get_rng_state(), "step": step}, path)
    pace(step)
finish(model, optimizer, step)
