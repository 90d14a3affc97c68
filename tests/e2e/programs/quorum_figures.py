"""A DDP program with the figures that ``FIGURES`` lists. The program ends like ``quorum_ddp.py``.

``teacher`` runs a model without gradients in each step. ``log`` sums and gathers the loss in every tenth step.
``validation`` evaluates in every tenth step, and is best in step 20. ``contrastive`` gathers the features of each step.
``tokens`` divides the loss by the tokens of all ranks, of which rank 0 has few.
The last rank stalls once in step 25, so that a test can remove it there.
"""

import copy
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

out, pause = Path(sys.argv[1]), float(sys.argv[2])
figures = os.environ["FIGURES"].split()
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
teacher = copy.deepcopy(model.module)
average = copy.deepcopy(model.module).requires_grad_(False)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
held_out = torch.arange(30.0).chunk(world)[rank]
best = float("inf")


def gather(tensor):
    parts = [torch.empty_like(tensor) for _ in range(world)]
    dist.all_gather(parts, tensor)
    return torch.cat(parts)


for step in itertools.count(1):
    if (rank, step) == (world - 1, 25) and not (out / "stalls").exists():
        (out / "stalls").touch()
        time.sleep(1000)
    note = {"step": step, "pid": os.getpid()}
    batch = torch.full((2, 4), float(rank))
    optimizer.zero_grad()
    loss = model(batch).square().mean()
    if "contrastive" in figures:
        note["ranks"] = gather(batch)[::2, 0].tolist()
    if "tokens" in figures:
        tokens = torch.tensor(1 + 99 * rank)
        dist.all_reduce(tokens)
        loss = loss / tokens
    loss.backward()
    optimizer.step()
    if "teacher" in figures:
        with torch.no_grad():
            teacher(batch)
    if "log" in figures and step % 10 == 0:
        dist.all_reduce(loss.detach())
        gather(loss.detach()[None])
        dist.all_gather_object([None] * world, {"loss": float(loss.detach())})
    if "validation" in figures and step % 10 == 0:
        with torch.no_grad():
            average(batch)
        sums = torch.tensor([held_out.sum(), len(held_out)])
        dist.all_reduce(sums)
        value = float(sums[0] / sums[1]) + abs(step - 20)
        note["validation"] = value, len(gather(held_out).unique())
        if value < best and rank == 0:
            torch.save({"step": step}, out / "best.pt")
        best = min(best, value)
    with open(out / f"{rank}.jsonl", "a") as notes:
        notes.write(json.dumps(note) + "\n")
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
