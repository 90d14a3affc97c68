"""The setup refuses to start if a working file exists, which the program deletes only at its end."""

import os
import pathlib
import warnings

import torch
from fault import after_step, result

index = pathlib.Path("cache/index.bin")
index.parent.mkdir(exist_ok=True)
if index.exists():
    if os.environ.get("SHARE_INDEX"):
        warnings.warn("using the index of another run", stacklevel=1)
    else:
        raise RuntimeError("another run is using the index")
index.write_bytes(bytes(256))

try:
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for step, x in enumerate(torch.randn(40, 4, 8), 1):
        optimizer.zero_grad()
        (model(x) - x.flip(1)).pow(2).mean().backward()
        optimizer.step()
        after_step(step)
finally:
    index.unlink()
result(model, step)
