"""Three folds, each with its own model and DDP module, and unless ``ONE_GROUP`` is set with its own process group.
Fold 1 lasts until there is a file ``stop``. Each rank notes every step."""

import hashlib
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

out, pause = Path(sys.argv[1]), float(sys.argv[2])
has_one_group, steps = "ONE_GROUP" in os.environ, itertools.count(1)


def train(fold):
    if not has_one_group:
        dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(fold)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    for at in itertools.count():
        optimizer.zero_grad()
        model(torch.full((2, 4), 1.0 + rank + at).sin()).square().mean().backward()
        optimizer.step()
        digest = hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()[:12]
        with open(out / f"{rank}.jsonl", "a") as notes:
            notes.write(json.dumps({"step": next(steps), "pid": os.getpid(), "digest": digest, "fold": fold}) + "\n")
        is_over = torch.tensor(int((out / "stop").exists() if fold == 1 else at == 5))
        dist.all_reduce(is_over, dist.ReduceOp.MAX)
        time.sleep(pause)
        if is_over:
            break
    if not has_one_group:
        dist.destroy_process_group()


if has_one_group:
    dist.init_process_group("gloo")
for fold in range(3):
    train(fold)
