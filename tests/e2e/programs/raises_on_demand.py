"""A tiny DDP program. The ranks of a node raise once ``RAISE_DIR`` has a file ``raise-NODE-GENERATION``."""

import os
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(1)
model = DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 1_000_000):
    mark = f"{os.environ['RAISE_DIR']}/raise-{os.environ['LMRES_NODE_ID']}-{os.environ['LMRES_GENERATION']}"
    if os.path.exists(mark):
        raise ValueError(f"planted on rank {dist.get_rank()}")
    del mark
    model(torch.ones(4, 8) * (1 + step % 5)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.2)
