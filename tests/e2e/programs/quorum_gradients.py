"""A program with unusual gradients. All ranks have the same data, so DDP must give what a model without it gets.
The first process of rank 0 waits to be killed before the backward of step 5. It ends like ``quorum_ddp.py``.
"""

import copy
import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable import replicate
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

KINDS = ("complex", "strided", "sparse", "replicated", "compiled", "skipping", "reentrant")
"""The backward begins with the last ones. They do not wait for their buckets, so all of these are sent again."""


class Unusual(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.kind, self.dtype = kind, torch.cfloat if kind == "complex" else torch.float
        self.layers = nn.ModuleList(nn.Linear(8, 8, bias=False, dtype=self.dtype) for _ in range(3))
        if kind == "strided":
            self.layers[0].weight = nn.Parameter(torch.rand(8, 16)[:, ::2])
        if kind in ("sparse", "skipping"):
            self.table = nn.Embedding(8, 8, sparse=kind == "sparse")

    def forward(self, batch):
        batch = self.table(batch.argmax(1)) if self.kind == "sparse" else batch.to(self.dtype)
        for layer in self.layers[:2]:
            batch = checkpoint(layer, batch, use_reentrant=True) if self.kind == "reentrant" else layer(batch)
        return (self.layers[2](batch) - 1).abs().mean()


def parallel(model):
    if model.kind == "replicated":
        return replicate(model)
    if model.kind == "compiled":
        model.forward = torch.compiler.disable(model.forward)  # saves time; DDP's own forward matters here
        return torch.compile(DistributedDataParallel(model), backend="eager")
    skips = model.kind == "skipping"
    return DistributedDataParallel(
        model, bucket_cap_mb=1e-4, find_unused_parameters=skips, skip_all_reduce_unused_params=skips
    )


def note(digest):
    notes.write(json.dumps({"step": step, "pid": os.getpid(), "digest": digest}) + "\n")


def flat(modules):
    return torch.cat([parameter.detach().abs().flatten() for parameter in modules.parameters()])


out, pause = sys.argv[1], float(sys.argv[2])
rank = int(os.environ["RANK"])
dist.init_process_group("gloo", init_method="tcp://never.invalid:1", rank=rank, world_size=2)
is_first = not Path(out, f"{rank}.jsonl").exists()
notes = open(f"{out}/{rank}.jsonl", "a", buffering=1)  # noqa: SIM115
torch.manual_seed(0)
alone = nn.ModuleList(map(Unusual, KINDS))
dist.broadcast(alone[0].layers[1].weight, 0)
models = nn.ModuleList(map(parallel, copy.deepcopy(alone)))
average = copy.deepcopy(models[0])
optimizer = torch.optim.SGD([*models.parameters(), *alone.parameters()], lr=0.01)
step = 0
while True:
    step += 1
    batch = torch.randn(4, 8, requires_grad=True)
    optimizer.zero_grad()
    loss = sum(model(batch) for model in (*models, *alone))
    if is_first and rank == 0 and step == 5:
        note(None)
        time.sleep(1000)
    loss.backward()
    optimizer.step()
    assert (flat(models) - flat(alone)).abs().max().item() < 1e-5
    with torch.inference_mode():
        metric = torch.ones(3)
        dist.all_reduce(metric)
    weight = torch.ones(3, requires_grad=True)
    dist.all_reduce(weight, dist.ReduceOp.AVG)
    note(hashlib.sha256(flat(models).numpy().tobytes()).hexdigest()[:12])
    told = torch.tensor(int(Path(out, "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
