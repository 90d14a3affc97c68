"""A DDP program with checkpoints of its own. It continues from the newest one. The first process of rank 1 waits to be
killed after step ``DIES_AFTER``, once there is the checkpoint of that step. ``LOADS`` says where it loads."""

import ctypes
import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn


def wait_to_be_killed():
    if is_first and rank == 1 and os.environ.get("DIES_AFTER") == str(step):
        while step and not file.exists():
            time.sleep(0.01)
        notes.write(json.dumps({"step": -1, "pid": os.getpid(), "digest": None}) + "\n")
        time.sleep(1000)


def load():
    if not file.exists():
        return 0
    saved = torch.load(file)
    layer.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    return saved["step"]


loads = os.environ.get("LOADS", "after DDP")
out, pause = Path(sys.argv[1]), float(sys.argv[2])
file = out / "checkpoint.pt"
dist.init_process_group("gloo")
rank = dist.get_rank()
step, is_first = 0, not (out / f"{rank}.jsonl").exists()
notes = (out / f"{rank}.jsonl").open("a", buffering=1)
wait_to_be_killed()
torch.manual_seed(rank)
layer = nn.Linear(32, 32)
optimizer = torch.optim.AdamW(layer.parameters(), lr=1e-3)
if loads == "before DDP":
    step = load()
model = nn.parallel.DistributedDataParallel(layer, static_graph=os.environ.get("GRAPH") == "static")
if loads == "after DDP":
    step = load()
elif loads == "on rank 0":
    first = torch.tensor(load() if rank == 0 else 0)
    dist.broadcast(first, 0)
    step = int(first)
while True:
    seed = step + 1000 * rank
    generator = torch.Generator().manual_seed(seed)
    loss = (model(torch.randn(8, 32, generator=generator)) - 1).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    step += 1
    digest = hashlib.sha256(b"".join(ctypes.string_at(p.data_ptr(), p.nbytes) for p in model.parameters())).hexdigest()[
        :12
    ]
    notes.write(json.dumps({"time": time.time(), "step": step, "pid": os.getpid(), "digest": digest}) + "\n")
    if rank == 0 and step % 10 == 0:
        torch.save({"model": layer.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, f"{file}.new")
        Path(f"{file}.new").replace(file)
    wait_to_be_killed()
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
