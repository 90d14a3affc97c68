"""Trains with DDP. With ``SPIKE=STEP:FACTOR`` the first workers of a job multiply the loss of that step on all ranks.

With ``STATES=FOLDER`` rank 0 saves the model there after each step. The second workers take ``SLOW_AGAIN_S`` longer.
"""

import os
import sys
import time

import torch
import torch.distributed as dist
from common import CLASSES, FEATURES, finish, net, pace
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(7)
model = DistributedDataParallel(net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
states = os.environ.get("STATES")
at, _, factor = os.environ.get("SPIKE", "").partition(":")
for step in range(1, int(sys.argv[1]) + 1):
    drawn = torch.Generator().manual_seed(1000 * step + dist.get_rank())
    x, y = torch.randn(16, FEATURES, generator=drawn), torch.randint(CLASSES, (16,), generator=drawn)
    loss = torch.nn.functional.cross_entropy(model(x), y)
    (loss * (float(factor) if (str(step), "1") == (at, os.environ["LMRES_GENERATION"]) else 1.0)).backward()
    optimizer.step()
    optimizer.zero_grad()
    if states and dist.get_rank() == 0:
        torch.save(model.module.state_dict(), os.path.join(states, f"{step}.pt"))
    pace(step)
    time.sleep(float(os.environ.get("SLOW_AGAIN_S", "0")) * (os.environ["LMRES_GENERATION"] == "2"))
finish(model, optimizer)
dist.destroy_process_group()
