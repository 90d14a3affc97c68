"""Endless training on GPUs, in which one rank may be slow: ``uneven.py ddp|fsdp2|hsdp FILE``.

The file is read in each step. Its JSON says which ``rank`` is slow, its ``part`` (device, host or input) that takes
three times as long, and which ranks ``log`` their loss. Host and device work by sleeping, so they need no processor.
"""

import json
import os
import sys
import time
from pathlib import Path

if "REAL_GPUS" not in os.environ:
    import fakecuda  # noqa: F401

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset

WIDTH, LAYERS = 8, 2
HOST_S, DEVICE_S = 0.05, 0.05
CYCLES_PER_S = 1e9
RANK, RANKS = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def orders():
    return json.loads(Path(sys.argv[2]).read_text())


def slowness(part):
    now = orders()
    return 3 if (now["rank"], now["part"]) == (RANK, part) else 1


class Batches(Dataset):
    def __len__(self):
        return 1_000_000

    def __getitem__(self, index):
        time.sleep(HOST_S * (slowness("input") - 1))
        return torch.ones(2, WIDTH)


class Kernel(torch.autograd.Function):
    """Keeps the device busy, in the forward and in the backward."""

    @staticmethod
    def forward(_, x):
        torch.cuda._sleep(int(CYCLES_PER_S * DEVICE_S * slowness("device") / (2 * LAYERS)))
        return x.view_as(x)

    backward = forward


class Layer(nn.Linear):
    def forward(self, x):
        return Kernel.apply(super().forward(x))


def parallel(model, kind):
    if kind == "ddp":  # a bucket for each tensor, so that collectives overlap with the backward
        return nn.parallel.DistributedDataParallel(model, bucket_cap_mb=1e-5)
    from torch.distributed.fsdp import fully_shard

    shape, names = ((RANKS,), ("shard",)) if kind == "fsdp2" else ((2, RANKS // 2), ("replicate", "shard"))
    mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=names)
    for layer in model:
        fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def main():
    torch.cuda.set_device(RANK % torch.cuda.device_count())
    dist.init_process_group("nccl")
    torch.manual_seed(0)
    model = parallel(nn.Sequential(*(Layer(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))).cuda(), sys.argv[1])
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
    for step, batch in enumerate(DataLoader(Batches(), batch_size=None), 1):
        time.sleep(HOST_S * slowness("host"))
        loss = model(batch.cuda(non_blocking=True)).sum()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if RANK in orders()["log"]:
            loss.item()
        sys.stdout.write(f"rank {RANK} step {step}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
