"""An ordinary program with DDP, or with HSDP if ``HSDP`` is set. Each rank notes every step, until there is a file
``stop``. A file ``parameter 1`` flips a bit in a parameter of rank 1, and ``moment 1`` in a moment. After ``layer 1`` a
layer of that process computes wrongly. With ``EVALUATES`` rank 0 makes forwards while the others wait for it.
"""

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
from torch.distributed.fsdp import fully_shard

out, pause = sys.argv[1], float(sys.argv[2])
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = plain = nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.Linear(32, 16))
if os.environ.get("HSDP"):
    fully_shard(model, mesh=init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("replicate", "shard")))
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
torch.manual_seed(rank)
notes = open(f"{out}/{rank}.jsonl", "a", buffering=1)  # noqa: SIM115
linear = nn.functional.linear


def local(tensor):
    return (tensor.to_local() if hasattr(tensor, "to_local") else tensor).detach()


def is_asked(name):
    file = Path(out, f"{name} {rank}")
    return file.exists() and not file.unlink()


for step in itertools.count(1):
    loss = (model(torch.randn(8, 16)) - 1).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    weight = plain[0].weight
    for name, tensor in (("parameter", weight), ("moment", optimizer.state[weight].get("exp_avg_sq"))):
        if is_asked(name):
            local(tensor).view(torch.int32)[0, 0] ^= 1 << 22
    if is_asked("layer"):
        nn.functional.linear = lambda *arguments: linear(*arguments) * 1.001
    state = b"".join(local(p).numpy().tobytes() for p in model.parameters())
    note = {"time": time.time(), "step": step, "pid": os.getpid(), "digest": hashlib.sha256(state).hexdigest()[:12]}
    notes.write(json.dumps(note) + "\n")
    if rank == 0 and os.environ.get("EVALUATES") and step % 20 == 0:
        plain(torch.randn(8, 16))
    told = torch.tensor([int(Path(out, "stop").exists())])
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told.item():
        break
    time.sleep(pause)
dist.barrier()
