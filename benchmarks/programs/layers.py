"""Linear layers with AdamW, 12 MiB of state each. Nothing of lmres. Arguments: ddp or fsdp2, and how many layers."""

import itertools
import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 1024


def main(layout, layers):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers)))
    if layout == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    for step in itertools.count(1):
        x = torch.randn(2, WIDTH, generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        print("step", step, os.getpid(), time.time(), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
