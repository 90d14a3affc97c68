"""An ordinary program with FSDP2 and tensor parallelism on a mesh (replicate, shard, tp). It clips its gradients, and
reduces and gathers its loss over the flattened data dimensions. It ends when there is a file ``stop``. While there is a
file ``hold``, the last rank waits near the end of its backward."""

import hashlib
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard, distribute_module
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module


def digest(module):
    return hashlib.sha256(b"".join(p.to_local().detach().numpy().tobytes() for p in module.parameters())).hexdigest()


def hold(_gradient):
    if rank == world - 1 and (out / "hold").exists():
        (out / "held").write_text(str(step))
        while (out / "hold").exists():
            time.sleep(0.01)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(16)
        self.block = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16))

    def forward(self, rows):
        rows = self.norm(DTensor.from_local(rows, mesh["tp"])).to_local()
        if rows.requires_grad:
            rows.register_hook(hold)
        return self.block(rows)


out, pause = Path(sys.argv[1]), float(sys.argv[2])
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
mesh = init_device_mesh("cpu", (2, world // 4, 2), mesh_dim_names=("replicate", "shard", "tp"))
data = mesh["replicate", "shard"]._flatten("data")
torch.manual_seed(0)
model = Net()
distribute_module(model.norm, mesh["tp"])
parallelize_module(model.block, mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
fully_shard(model.block, mesh=mesh["replicate", "shard"])
fully_shard(model, mesh=mesh["replicate", "shard"])
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
torch.manual_seed(data.get_local_rank())
notes = (out / f"{rank}.jsonl").open("a", buffering=1)
for step in itertools.count(1):
    loss = (model(torch.randn(8, 16)) - 1).square().mean()
    optimizer.zero_grad()
    loss.backward()
    (out / f"{rank} has gradients").write_text(str(step))
    norm = nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    loss = loss.detach()
    note = {
        "step": step,
        "pid": os.getpid(),
        "digest": digest(model),
        "copy": digest(model.norm),
        "norm": norm.full_tensor().item(),
        "loss": loss.item(),
        "mean": functional.all_reduce(loss, "avg", data).item(),
        "sums": [each.item() for each in functional.all_reduce_coalesced([loss, 2 * loss], "sum", data)],
        "losses": DTensor.from_local(loss[None], data, [Shard(0)]).full_tensor().tolist(),
    }
    notes.write(json.dumps(note) + "\n")
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
dist.destroy_process_group()
