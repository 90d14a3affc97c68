"""A compiled model around DDP or inside it, or an optimizer with a compiled step. The second argument: the steps."""

import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import CLASSES, FEATURES, Rows, finish, pace
from torch import nn
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(1)
data, plain = Rows(), nn.Linear(FEATURES, CLASSES)
model = DistributedDataParallel(torch.compile(plain, backend="eager") if sys.argv[1] == "inside" else plain)
optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
if sys.argv[1] == "around":
    model = torch.compile(model, backend="eager")
elif sys.argv[1] == "step":
    optimizer.step = torch.compile(optimizer.step, backend="eager")
for step in range(1, 1 + (int(sys.argv[2]) if sys.argv[2:] else 6)):
    rows = [(step * 5 + dist.get_rank() + i) % len(data) for i in range(8)]
    loss = F.cross_entropy(model(data.x[rows]), data.y[rows])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    pace(step)
finish(plain, optimizer, step, loss.item())
dist.barrier()
dist.destroy_process_group()
