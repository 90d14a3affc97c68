"""DDP on each host's own copy of the labels. On the node ``bad``, the second half of that copy is unwritten."""

import os

import torch
import torch.distributed as dist
from common import CLASSES, FEATURES, finish, net, pace
from torch.nn.functional import cross_entropy

dist.init_process_group("gloo")
torch.manual_seed(0)
inputs, labels = torch.randn(240, FEATURES), torch.randint(CLASSES, (240,))
if os.environ.get("LMRES_NODE_ID") == "bad":
    labels[120:] = 0
model = torch.nn.parallel.DistributedDataParallel(net())
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step in range(1, 31):
    rows = slice(8 * (step - 1) + dist.get_rank(), 8 * step, 2)
    optimizer.zero_grad()
    cross_entropy(model(inputs[rows]), labels[rows]).backward()
    optimizer.step()
    pace(step)
finish(model.module, optimizer, step)
dist.destroy_process_group()
