"""A DDP program, with ``SHARDED`` one with HSDP, whose steps take 30 ms of sleep. Each rank notes its steps. A file
``WHAT PID`` brings trouble to that process, and a file ``stop`` ends the program."""

import hashlib
import itertools
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

WORK_S = 0.03
out = Path(sys.argv[1])
dist.init_process_group("gloo")
rank, world, ranks = dist.get_rank(), dist.get_world_size(), int(os.environ["LOCAL_WORLD_SIZE"])
if os.environ.get("SAVES_AT_SIGTERM"):
    signal.signal(signal.SIGTERM, lambda *_: None)


def has(trouble):
    return (out / f"{trouble} {os.getpid()}").exists()


class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 100_000

    def __getitem__(self, index):
        time.sleep(1000 if has("stuck") else 2 * WORK_S if has("starved") else 0)
        return torch.full((64,), float(index % 7 + rank))


class Work(torch.autograd.Function):
    @staticmethod
    def forward(ctx, values):
        return values.clone()

    @staticmethod
    def backward(ctx, gradient):
        time.sleep(3 * WORK_S if has("slow") else WORK_S)
        return gradient


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))
if os.environ.get("SHARDED"):
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=dist.init_device_mesh("cpu", (world // ranks, ranks), mesh_dim_names=("copies", "shards")))
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
notes = (out / f"{rank}.jsonl").open("a", buffering=1)
for step, batch in zip(itertools.count(1), torch.utils.data.DataLoader(Data())):
    if has("sleep"):
        time.sleep(1000)
    while has("spin"):
        pass
    optimizer.zero_grad()
    Work.apply(model(batch)).square().mean().backward()
    optimizer.step()
    parts = (p.to_local() if hasattr(p, "to_local") else p for p in model.parameters())
    digest = hashlib.sha256(b"".join(part.detach().numpy().tobytes() for part in parts)).hexdigest()[:12]
    notes.write(json.dumps({"time": time.time(), "step": step, "pid": os.getpid(), "digest": digest}) + "\n")
    if has("skip") or (os.environ.get("ALWAYS_SKIPS") and rank == 1 and step % 12 == 0):
        continue
    told = torch.full((300 if has("shape") else 1,), int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told[0]:
        break
