"""A program whose state is large enough to be sent beside the training. It ends like ``quorum_ddp.py``.

``KIND``: ``plain``; ``hsdp``; ``closure``; ``noise`` changes one layer without its optimizer; ``own`` has an optimizer
that is not torch's.
"""

import ctypes
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import xxhash
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard


class Signs(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for each in group["params"]:
                each.sub_(each.grad.sign(), alpha=group["lr"])


def digest():
    found = xxhash.xxh3_64()
    for parameter in model.parameters():
        for tensor in (parameter, *optimizer.state.get(parameter, {}).values()):
            local = getattr(tensor, "_local_tensor", tensor).cpu()
            found.update((ctypes.c_char * local.nbytes).from_address(local.data_ptr()))
    return found.hexdigest()


def compute():
    loss = (model(torch.randn(4, 1024, generator=generator).to(device)) - 1).square().mean()
    optimizer.zero_grad()  # so the gradients are part of the state at the next forward
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    return loss


out, pause, kind = Path(sys.argv[1]), float(sys.argv[2]), os.environ.get("KIND", "plain")
device = os.environ.get("DEVICE", "cpu")
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
precopy = sys.modules["lmres.quorum.healing.precopy"]  # tests must not depend on speed, and need no 32 MB
precopy.PATIENCE_S, precopy.LEAST_STATE_BYTES = float(os.environ.get("PATIENCE_S", "60")), 1 << 20
torch.manual_seed(0)
layers = nn.Sequential(*(part for size in (1024, 256) * 2 for part in (nn.Linear(size, 1280 - size), nn.Tanh())))
if kind == "hsdp":
    model = fully_shard(layers, mesh=init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("replicate", "shard")))
else:
    model = nn.parallel.DistributedDataParallel(layers.to(device))
optimizer = Signs(model.parameters(), {"lr": 1e-3}) if kind == "own" else torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step % 7))
generator = torch.Generator().manual_seed(rank)
if rank == 1 and kind == "plain":
    watched = layers[0].weight.data  # only this rank has the name, but all have the memory
notes = (out / f"{rank}.jsonl").open("a", buffering=1)
for step in itertools.count(1):
    if kind == "closure":
        optimizer.step(compute)
    else:
        compute()
        optimizer.step()
    scheduler.step()
    if kind == "noise":
        layers[0].weight.data.add_(layers[0].weight.grad, alpha=1e-3)
    notes.write(json.dumps({"time": time.time(), "step": step, "pid": os.getpid(), "digest": digest()}) + "\n")
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
