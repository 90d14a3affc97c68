"""A program that uses DDP in several ways, and collectives of its own whose answers it checks. It ends like
``quorum_ddp.py``. If there is a file ``broadcast``, rank 0 tells the others something after each step. A file
``wait RANK`` holds up the set-up of a rank. With ``DIES_IN_GATHER`` rank 0 sends only the size of an object in step 5.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook, fp16_compress_hook
from torch.distributed.nn import all_reduce
from torch.nn.parallel import DistributedDataParallel


class Parts(nn.Module):
    """Uses one of two layers, so that the other one has no gradient."""

    def __init__(self, first_only):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(16, 16) for _ in range(2))
        self.first_only = first_only

    def forward(self, batch, step=0):
        return self.layers[0 if self.first_only else step % 2](batch)


class SharedNorm(nn.Module):
    """Has collectives in its forward and its backward, like ``SyncBatchNorm``, which needs a GPU."""

    def forward(self, batch):
        return batch - all_reduce(batch.mean(0)) / world


out, pause = sys.argv[1], float(sys.argv[2])
device = os.environ.get("DEVICE", "cpu")
on_stub = "STUB_DIR" in os.environ  # the stub driver has no kernels for fp16 and for SyncBatchNorm
dist.init_process_group(os.environ.get("BACKEND", "gloo"))
rank, world = dist.get_rank(), dist.get_world_size()
os.environ["NCCL_HOSTID"] = f"host {rank}"  # else NCCL refuses two ranks on one GPU
while Path(out, f"wait {rank}").exists():
    Path(out, f"{rank} waits").touch()
    time.sleep(0.01)
files = [[f"file {i}" for i in range(50_000)] if rank == 0 else None]
dist.broadcast_object_list(files, src=0)
assert len(files[0]) == 50_000
torch.manual_seed(0)
accumulating = DistributedDataParallel(nn.Linear(16, 16, device=device))
unused = DistributedDataParallel(Parts(first_only=False).to(device), find_unused_parameters=True)
static = DistributedDataParallel(Parts(first_only=True).to(device), static_graph=True)
hooked = DistributedDataParallel(nn.Linear(16, 16, device=device))
hooked.register_comm_hook(None, allreduce_hook if on_stub else fp16_compress_hook)
builtin = DistributedDataParallel(nn.Linear(16, 16, device=device))
builtin._register_builtin_comm_hook(getattr(dist.BuiltinCommHookType, "ALLREDUCE" if on_stub else "FP16_COMPRESS"))
views = DistributedDataParallel(nn.Linear(16, 16, device=device), gradient_as_bucket_view=True)
layers = nn.Linear(16, 16), SharedNorm() if device == "cpu" or on_stub else nn.SyncBatchNorm(16), nn.Linear(16, 16)
normed = DistributedDataParallel(nn.Sequential(*layers).to(device), bucket_cap_mb=1e-4)
models = nn.ModuleList([accumulating, unused, static, hooked, builtin, views, normed])
optimizer = torch.optim.SGD(models.parameters(), lr=1e-2, momentum=0.9)
generator = torch.Generator().manual_seed(rank)


def note(step):
    digest = hashlib.sha256(b"".join(p.detach().cpu().numpy().tobytes() for p in models.parameters())).hexdigest()[:12]
    notes.write(json.dumps({"time": time.time(), "step": step, "pid": os.getpid(), "digest": digest, **drawn}) + "\n")


def check_collectives(step):
    ones = torch.ones(3, device=device)
    ones = dist.all_reduce(ones, async_op=True).get_future().then(lambda done: done.value()[0]).wait()
    assert ones.tolist() == [world] * 3, "a missing slot counts too, so that means are right"
    least, mean = torch.tensor(step, device=device), torch.tensor(step + 0.5, device=device)
    dist.all_reduce(least, dist.ReduceOp.MIN)
    dist.all_reduce(mean, dist.ReduceOp.AVG)
    assert (least.item(), mean.item()) == (step, step + 0.5)
    entries = [None] * world
    if rank == 0 and step == 5 and os.environ.get("DIES_IN_GATHER"):
        dist.all_gather(list(torch.zeros(world, 1, dtype=torch.int64)), torch.tensor([1]))
        note(step)  # now it is killed
        time.sleep(1000)
    dist.all_gather_object(entries, {"step": step, "tells": Path(out, "broadcast").exists()})
    assert [entry["step"] for entry in entries] == [step] * world
    dist.barrier()
    if entries[0]["tells"]:  # all must see the same
        told = [f"step {step}" if rank == 0 else None]
        dist.broadcast_object_list(told, src=0)
        assert told == [f"step {step}"]


notes = open(f"{out}/{rank}.jsonl", "a", buffering=1)  # noqa: SIM115
step = 0
while True:
    batch = torch.randn(8, 16, generator=generator).to(device)
    drawn = {"own": batch[0, 0].item(), "common": torch.rand(1).item()}
    optimizer.zero_grad()
    with accumulating.no_sync():
        accumulating(batch).square().mean().backward()
    (accumulating(batch + 1) - 1).square().mean().backward()
    (unused(batch, step) - 1).square().mean().backward()
    for model in (static, hooked, builtin, views, normed):
        (model(batch) - 1).square().mean().backward()
    torch.nn.utils.clip_grad_norm_(models.parameters(), 1.0)
    optimizer.step()
    step += 1
    check_collectives(step)
    note(step)
    told = torch.tensor(int(Path(out, "stop").exists()), device=device)
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
