"""FSDP1 over all ranks, whose state cannot be resharded."""

import torch
import torch.distributed as dist
from common import CLASSES, FEATURES, finish, pace
from torch.distributed.fsdp import FullyShardedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(1)
model = FullyShardedDataParallel(torch.nn.Linear(FEATURES, CLASSES), device_id=torch.device("cpu"))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
torch.manual_seed(100 + dist.get_rank())
for step in range(1, 21):
    torch.nn.functional.cross_entropy(model(torch.randn(8, FEATURES)), torch.randint(CLASSES, (8,))).backward()
    optimizer.step()
    optimizer.zero_grad()
    pace(step)
finish(model, optimizer, step)
dist.destroy_process_group()
