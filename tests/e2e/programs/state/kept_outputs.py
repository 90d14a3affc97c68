"""Rank 1 keeps the outputs of an evaluation after step 30 in a variable, so its state outgrows its memory."""

import os
import time

import torch
import torch.distributed as dist

from lmres.adapters.snapshots import vault
from lmres.gemini.client.worker import WorkerVault

vault.RESIZE_TIMEOUT_S = 0.0  # as with a large state, whose memory does not come while the capture waits
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
outputs = torch.zeros(1)
for step in range(1, int(os.environ["STEPS"]) + 1):
    optimizer.zero_grad()
    model(torch.randn(4, 64)).square().mean().backward()
    optimizer.step()
    time.sleep(float(os.environ["STEP_S"]))
    if step == 30 and dist.get_rank() == 1:
        with torch.no_grad():
            outputs = model.module(torch.randn(50_000, 64))
        if os.environ.get("NO_MEMORY"):
            WorkerVault.poll_grant = lambda *_: None
    if step == 199 and os.environ.get("FAILS") and os.environ["LMRES_GENERATION"] == "1" and dist.get_rank() == 1:
        raise ValueError(f"failed with {len(outputs)} outputs")
dist.barrier()
