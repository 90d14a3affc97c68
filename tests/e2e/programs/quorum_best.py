"""A DDP program in which only rank 0 evaluates, keeps the best result, and saves that model as ``best.pt``. Its
result is the number in the file ``result``, which it removes. It ends like ``quorum_ddp.py``."""

import hashlib
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist


class Board:
    def __init__(self):
        self.best, self.history = float("inf"), []


def evaluate():
    file = out / "result"
    if not file.exists():
        return
    result = torch.tensor(float(file.read_text()))
    file.unlink()
    if result < board.best:
        board.best = result
        history.append(int(result))
        kept["step"] = step
        torch.save({"model": model.state_dict(), "result": int(result)}, out / "best.pt")


out, pause = Path(sys.argv[1]), float(sys.argv[2])
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
board, kept, is_odd = Board(), {"step": 0}, False
history = board.history
for step in itertools.count(1):
    batch = torch.randn(8, 4)
    optimizer.zero_grad()
    (model(batch) - batch).square().mean().backward()
    optimizer.step()
    is_odd = not is_odd
    assert is_odd == step % 2, "a variable of all ranks is out of step"
    digest = hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()[:12]
    note = {"step": step, "pid": os.getpid(), "digest": digest, "history": board.history, "best_step": kept["step"]}
    with open(out / f"{rank}.jsonl", "a") as notes:
        notes.write(json.dumps(note) + "\n")
    if rank == 0:
        evaluate()
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
