"""A DDP program without ``join()``, in which rank 0 has three batches fewer."""

import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

pause = float(sys.argv[2])
dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
for batch in DataLoader(torch.randn(30 if rank else 27, 4)):
    optimizer.zero_grad()
    (model(batch) - batch).square().mean().backward()
    optimizer.step()
    time.sleep(pause)
dist.barrier()
dist.destroy_process_group()
