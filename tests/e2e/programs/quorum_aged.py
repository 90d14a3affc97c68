"""A DDP program with epochs, a share of the data for each rank, and sums of its own losses. Each rank notes its rows,
and how many steps its process has run. It starts its loop at ``LMRES_RESUME_STEP`` if ``STARTS_ITSELF`` is set. It
ends when there is a file ``stop``."""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

ROWS, BATCH = 360, 3
out = sys.argv[1]
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(BATCH, BATCH))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-2, momentum=0.5)
sampler = DistributedSampler(range(ROWS))
loader = DataLoader(range(ROWS), batch_size=BATCH, sampler=sampler, num_workers=int(os.environ.get("WORKERS", "0")))
sys.steps_run = []  # a restore reaches only the numbers in an installed module


def note(step, rows, loss, total):
    digest = hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()[:12]
    found = {"step": step, "digest": digest, "rows": rows.tolist(), "loss": loss, "total": total}
    with open(f"{out}/{dist.get_rank()}.jsonl", "a") as notes:
        notes.write(json.dumps(found | {"pid": os.getpid(), "run": len(sys.steps_run)}) + "\n")


def train(step):
    total = 0
    for epoch in range(step // len(loader), 1 << 30):
        sampler.set_epoch(epoch)
        for at, rows in enumerate(loader):
            if epoch * len(loader) + at < step:
                continue
            optimizer.zero_grad()
            loss = (model(rows.sin()) - rows.cos()).square().mean()
            loss.backward()
            optimizer.step()
            step, value = step + 1, loss.item()
            total += value
            sys.steps_run.append(step)
            note(step, rows, value, total)
            told = torch.tensor(int(Path(out, "stop").exists()))
            dist.all_reduce(told, dist.ReduceOp.MAX)
            if told:
                return
            time.sleep(0.004)


train(int(os.environ["LMRES_RESUME_STEP"]) if "STARTS_ITSELF" in os.environ else 0)
dist.barrier()
