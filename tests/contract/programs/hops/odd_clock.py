"""Values that belong to the process: its id, and times from its clock. The loop changes their neighbours."""

import os
import time

import torch
from common import loss_of, make

model, optimizer = make()
run = {"pid": os.getpid(), "steps": 0}
born = time.monotonic()
start, elapsed = time.monotonic(), 0.0
for step in range(300_000):
    if step % 200 == 0:
        saved = time.monotonic()
    x = torch.rand(4, 8)
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    run["steps"] += 1
    assert run["pid"] == os.getpid() and saved >= born
    before, elapsed = elapsed, time.monotonic() - start
    assert elapsed >= before, "litgpt demands that"
    print(run["steps"], loss.item())
