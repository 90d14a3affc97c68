"""A training that prints its settings, keeps them in its loop's state, and quotes them in one error.

``names.txt`` lists its variables and options, and ``lines.txt`` has the output of other tools, which it also quotes.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist


def setting(name):
    return sys.argv[sys.argv.index(name) + 1] if name.startswith("--") else os.environ[name]


def lines():
    return Path("lines.txt").read_text().splitlines()


names = Path("names.txt").read_text().split()
os.environ["DOTENV_PASSWORD"] = "set-by-the-program"
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
print(*lines(), dict(os.environ), sys.argv, sep="\n", flush=True)
history = []
for step in range(1, 100_000):
    optimizer.zero_grad()
    model(torch.randn(4, 8)).pow(2).mean().backward()
    optimizer.step()
    if step == 3:
        history += [f"using {setting(name)}" for name in names]
    assert step < 3 or history == [f"using {setting(name)}" for name in names]
    time.sleep(0.05)
    if Path("fail").exists():
        Path("fail").unlink()
        raise RuntimeError("refused " + " | ".join([*history, *lines()]))
