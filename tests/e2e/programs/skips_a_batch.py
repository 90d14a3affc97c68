"""``skips_a_batch.py FORM``: rank 1 skips a batch of the second epoch once, so it ends that epoch one step early."""

import os
import sys

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import lmres

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = DataLoader(torch.randn(80, 4), 4)
session = lmres.session() if sys.argv[1] == "calls" else None
step = 0
if session:
    session.add_state("loader", loader)
    step = session.restore()

while step < 60:
    for x in loader:
        if step == 25 and dist.get_rank() == 1 and not os.path.exists("skipped"):
            os.mknod("skipped")
            continue
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        step += 1
        if session:
            session.end_step(step)
    dist.barrier()
