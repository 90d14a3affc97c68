"""A DDP program in which something happens just while a replica joins. The program ends like ``quorum_ddp.py``.

The first epoch has ten steps. A later one ends when a new process has reached its top. A file named ``hold`` keeps new
processes in their setup. Once ``evaluate`` exists, the next step stalls until that file is removed, and then runs the
program's only evaluation.
"""

import ctypes
import hashlib
import itertools
import json
import os
import select
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

out, pause = Path(sys.argv[1]), float(sys.argv[2])
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)


def wait_while(name):
    deadline = time.monotonic() + 180
    while (out / name).exists():
        assert time.monotonic() < deadline, f"{name} was not removed"
        time.sleep(0.05)


def agreed(value):
    tensor = torch.tensor(int(value))
    dist.all_reduce(tensor, dist.ReduceOp.MAX)
    return int(tensor)


def arrive():
    """Tell the others, and give them time to react. A seeking process can neither write files nor sleep."""
    if not ctypes.CDLL(None).mkdir(bytes(out / f"arrived-{os.getpid()}"), 0o755):
        select.select([], [], [], 1)


def main():
    step = 0
    for epoch in itertools.count():
        arrive()
        for _ in itertools.count():
            optimizer.zero_grad()
            model(torch.randn(2, 4)).square().mean().backward()
            optimizer.step()
            step += 1
            digest = hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()[:12]
            with open(out / f"{rank}.jsonl", "a") as notes:
                notes.write(json.dumps({"step": step, "epoch": epoch, "pid": os.getpid(), "digest": digest}) + "\n")
            if (out / "evaluate").exists():
                (out / "stalls").touch()
                wait_while("evaluate")
                with torch.no_grad():
                    dist.all_reduce(model.module(torch.ones(4)))
            if agreed((out / "stop").exists()):
                return
            if agreed(len(list(out.glob("arrived-*")))) > epoch + 1 and step >= 10:
                break
            time.sleep(pause)


wait_while("hold")
main()
