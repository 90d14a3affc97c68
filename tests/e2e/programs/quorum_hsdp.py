"""An ordinary HSDP program: each node has a copy of the model, in shards. Each rank notes every step.
It ends when there is a file ``stop``. While there is a file ``save``, it saves a checkpoint after every tenth step.
With a file ``load`` it begins at the newest one. A file ``wait`` holds up the set-up.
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
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

out, pause = sys.argv[1], float(sys.argv[2])
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
mesh = init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("replicate", "shard"))
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 64))
fully_shard(model[0], mesh=mesh)
fully_shard(model, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
torch.manual_seed(rank)
notes = open(f"{out}/{rank}.jsonl", "a", buffering=1)  # noqa: SIM115
while Path(out, "wait").exists():
    time.sleep(0.01)
first = {"step": 0}
if Path(out, "load").exists():
    first["model"] = model.state_dict()
    dcp.load(first, checkpoint_id=max(Path(out).glob("step */.metadata")).parent)
for step in itertools.count(first["step"] + 1):
    batch = torch.randn(8, 64)
    loss = (model(batch) - 1).square().mean()
    optimizer.zero_grad()
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    mean = loss.detach().clone()
    dist.all_reduce(mean)
    state = b"".join(p.to_local().detach().numpy().tobytes() for p in model.parameters())
    digest = hashlib.sha256(state).hexdigest()[:12]
    note = {"time": time.time(), "step": step, "pid": os.getpid(), "digest": digest, "loss": mean.item() / world}
    notes.write(json.dumps(note) + "\n")
    told = torch.tensor([int(Path(out, name).exists()) for name in ("stop", "save")])
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told[0]:
        break
    if told[1] and step % 10 == 0:
        dcp.async_save({"model": model.state_dict(), "step": step}, checkpoint_id=f"{out}/step {step:06}").result()
    time.sleep(pause)
dist.barrier()
