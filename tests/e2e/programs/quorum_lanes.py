"""The two ranks of a node hold different parts of a model, so DDP joins only the ranks with the same place. One more
part is the same within a node. It ends like ``quorum_ddp.py``."""

import hashlib
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

out, pause = Path(sys.argv[1]), float(sys.argv[2])
dist.init_process_group("gloo")
rank = dist.get_rank()
mesh = init_device_mesh("cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("data", "model"))
torch.manual_seed(rank)
width = 8 + rank % 2
model = nn.Sequential(
    DistributedDataParallel(nn.Linear(8, width), process_group=mesh.get_group("data")),
    DistributedDataParallel(nn.Linear(width, 8), device_mesh=mesh["data"]),
)
within = DistributedDataParallel(nn.Linear(8, 8), process_group=mesh.get_group("model"))
assert within.process_group is mesh.get_group("model")
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
notes = (out / f"{rank}.jsonl").open("a", buffering=1)
for step in itertools.count(1):
    optimizer.zero_grad()
    (model(torch.randn(8, 8)) - 1).square().mean().backward()
    optimizer.step()
    digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()[:12]
    notes.write(json.dumps({"step": step, "pid": os.getpid(), "digest": digest}) + "\n")
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
