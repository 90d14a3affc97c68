"""A DDP program with checkpoints of its own. It continues from the newest one. The first process of rank 1 waits to be
killed after step ``DIES_AFTER``, once there is the checkpoint of that step."""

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


out, pause = Path(sys.argv[1]), float(sys.argv[2])
file = out / "checkpoint.pt"
dist.init_process_group("gloo")
rank = dist.get_rank()
step, is_first = 0, not (out / f"{rank}.jsonl").exists()
notes = (out / f"{rank}.jsonl").open("a", buffering=1)
wait_to_be_killed()
torch.manual_seed(rank)
model = nn.parallel.DistributedDataParallel(nn.Linear(32, 32), static_graph=os.environ.get("GRAPH") == "static")
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
if file.exists():
    saved = torch.load(file)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    step = saved["step"]
while True:
    generator = torch.Generator().manual_seed(step * 2 + rank)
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
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, f"{file}.new")
        Path(f"{file}.new").replace(file)
    wait_to_be_killed()
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
