"""Every tenth step saves a checkpoint, and runs a script that adds a line about the newest one to a table."""

import subprocess
import sys

import torch
from fault import after_step, result

SCRIPT = """
import sys, zipfile, zlib
with zipfile.ZipFile("newest.pt") as saved, open("scores.txt", "a") as table:
    print("step", sys.argv[1], "score", zlib.crc32(saved.read("newest/data/0")), file=table)
"""

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step in range(1, 41):
    loss = model(torch.randn(8, 4)).pow(2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step % 10 == 0:
        torch.save(model.state_dict(), "newest.pt")
        subprocess.run([sys.executable, "-I", "-S", "-c", SCRIPT, str(step)], check=True, timeout=60)
    after_step(step)
result(model, step)
