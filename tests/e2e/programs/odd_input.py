"""A training that prints a lot, rewrites many files, and fails once with a huge message that is not UTF-8."""

import os
import resource
import sys
import time
from pathlib import Path

import torch

resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step in range(100_000):
    optimizer.zero_grad()
    model(torch.randn(2, 4)).pow(2).mean().backward()
    optimizer.step()
    if step == 0:
        for number in range(1500):
            Path(f"sample-{number}.txt").write_text(f"step {step}")
    if step < 10:
        sys.stdout.write(("x" * 99 + "\n") * 100_000)
    time.sleep(0.1)
    if step > 10 and Path("fail").exists():
        Path("fail").unlink()
        raise ValueError("bad name " + os.fsdecode(b"\xff.jpg ") + "y" * 50_000_000)
