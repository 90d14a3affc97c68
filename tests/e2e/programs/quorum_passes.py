"""A DDP program in which each rank begins its inner loop again at the end of its own shard.

``ITEMS`` names what that loop iterates. The program stalls and ends like ``quorum_wrapping.py``.
"""

import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    count = (23, 37)[rank]
    items = range(count) if os.environ["ITEMS"] == "range" else torch.utils.data.DataLoader(range(count))
    step = 0
    for _ in itertools.count():
        for item in items:
            step += 1
            if (rank, step) == (1, 15) and not (out / "stalls").exists():
                time.sleep(0.5)  # for the record of the last step
                (out / "stalls").touch()
                time.sleep(1000)
            optimizer.zero_grad()
            model(torch.ones(2, 4)).square().mean().backward()
            optimizer.step()
            with open(out / f"{rank}.jsonl", "a") as notes:
                notes.write(json.dumps({"step": step, "pid": os.getpid(), "item": int(item)}) + "\n")
            told = torch.tensor(int((out / "stop").exists()))
            dist.all_reduce(told, dist.ReduceOp.MAX)
            if told:
                return
            time.sleep(pause)


out, pause = Path(sys.argv[1]), float(sys.argv[2])
deadline = time.monotonic() + 180
while (out / "hold").exists() and time.monotonic() < deadline:
    time.sleep(0.05)
main()
