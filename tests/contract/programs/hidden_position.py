"""Resume at step ``BEGIN`` in a way that no parameter and no counter shows. The argument names the checkpoints."""

import os
import sys
from pathlib import Path

import torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
if os.environ["BEGIN"] != "0":
    torch.save(model.state_dict(), "start.pt")
    model.load_state_dict(torch.load("start.pt"))
    os.remove("start.pt")
for step in range(1, 11):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).pow(2).mean().backward()
    optimizer.step()
    if step % 2 == 0:
        path = "out/" + sys.argv[1].format(step + int(os.environ["BEGIN"]))
        os.makedirs(os.path.dirname(path), exist_ok=True)
        Path(path).write_text(str(step + int(os.environ["BEGIN"])))
