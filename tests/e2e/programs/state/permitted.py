"""``permitted.py [DIRECTORY]``: DDP with a state of 19 MiB, which goes to S3 in two parts.

It trains only up to the step in the file that PERMIT names, if there is one. With a directory it calls
``lmres.enable``.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from common import finish, pace
from torch import nn
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(1)
model = DistributedDataParallel(nn.Linear(1280, 1280, bias=False))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(100 + dist.get_rank())
session = None
if sys.argv[1:]:
    import lmres

    session = lmres.enable(model, optimizer, sys.argv[1])
for step in range(1 + (session.resume_step if session else 0), 26):
    while "PERMIT" in os.environ and step > int(Path(os.environ["PERMIT"]).read_text()):
        time.sleep(0.02)
    optimizer.zero_grad()
    model(torch.randn(2, 1280)).square().mean().backward()
    if session and step % 5 == 0:
        session.checkpoint()
    optimizer.step()
    pace(step)
dist.barrier()
finish(model.module, optimizer)
dist.destroy_process_group()
