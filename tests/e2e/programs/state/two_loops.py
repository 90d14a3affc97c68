"""Two training loops, each followed by the capture of its last step. Rank 1 fails once after the second."""

import os
import sys

import torch
import torch.distributed as dist

from lmres.adapters.runtime import agent_link

if os.environ["LMRES_GENERATION"] != "1":
    sys.exit(0)
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
checkpointer = agent_link.current().attachment.checkpointer
for last, steps in ((1, 1), (130, 129)):
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(4, 64)).square().mean().backward()
        optimizer.step()
    for _ in range(2):
        print("captured", last, checkpointer.capture_now(last, (sys._getframe(), None)), flush=True)
dist.barrier()
if dist.get_rank() == 1:
    raise ValueError("the upload has failed")
dist.barrier()
