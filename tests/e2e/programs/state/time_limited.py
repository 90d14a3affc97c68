"""A training without checkpoint code, whose job may end early.

With ``DEADLINE_AT``, its time is up at that step. With ``EVALUATE_AT``, rank 0 alone evaluates after that step, for
``EVALUATION_S``. With ``HOLD_AT``, it becomes slow at that step, so that it cannot finish before a signal arrives.
"""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist


def setting(name: str) -> int:
    return int(os.environ.get(f"LMRES_TEST_{name}", "0"))  # such a name does not distinguish two trainings


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
deadline = time.time() + 1000

for step in range(1, 201):
    time.sleep(0.5 if step >= setting("HOLD_AT") > 0 else 0.01)
    x = torch.randn(4, 8)
    optimizer.zero_grad()
    (model(x) - x.flip(1)).pow(2).mean().backward()
    optimizer.step()
    print(f"rank {rank} step {step}\n", end="", flush=True)
    if step == setting("EVALUATE_AT") and rank == 0:
        for _ in range(10 * setting("EVALUATION_S")):
            with torch.no_grad():
                model.module(x)
            time.sleep(0.1)
    if time.time() + 1000 * (step == setting("DEADLINE_AT")) > deadline:
        break

Path(os.environ["FINAL_DIR"], f"final-{rank}").write_text(f"{step} {model.module.weight.double().sum().item()!r}")
dist.destroy_process_group()
