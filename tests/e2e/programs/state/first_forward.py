"""Creates the file ``MARK`` in a forward pass of the second generation. The argument is ``replicated`` or ``sharded``.

A table of 8 MB among its variables makes the rank-local part of its snapshots too large to be sent in advance.
"""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from common import finish, pace
from torch import nn
from torch.distributed.fsdp import fully_shard


class Model(nn.Linear):
    def forward(self, x):
        if os.environ.get("LMRES_GENERATION") == "2":
            Path(f"{os.environ['MARK']}-{os.environ['LMRES_NODE_ID']}").touch()
        return super().forward(x)


dist.init_process_group("gloo")
torch.manual_seed(1)
model = Model(16, 16)
if sys.argv[1] == "sharded":
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
table = torch.zeros(1 << 17, 16)
for step in range(1, 21):
    table += torch.randn(16) * (1 + dist.get_rank())
    model(table[-4:]).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    pace(step)
dist.barrier()
finish(model, optimizer, table.sum().item())
dist.destroy_process_group()
