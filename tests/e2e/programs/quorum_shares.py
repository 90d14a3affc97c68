"""A DDP program whose ranks write their shares of a result to files, which rank 0 reads after all have met.

``MEETING`` names the collective at which they meet. They do so in the setup, after the loop, and after every tenth step
unless ``AFTER_LOOP`` is set. Each step also calls that collective. The last rank stalls once in step ``STALLS_IN``, so
that a test can remove it there. The program ends like ``quorum_ddp.py``.
"""

import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

out, pause = Path(sys.argv[1]), float(sys.argv[2])
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
MEETINGS = {
    "barrier": dist.barrier,
    "async_barrier": lambda: dist.barrier(async_op=True).wait(),
    "monitored_barrier": dist.monitored_barrier,
    "all_reduce": lambda: dist.all_reduce(torch.zeros(1)),
    "broadcast": lambda: dist.broadcast(torch.zeros(1), 0),
}


def meet():
    MEETINGS[os.environ["MEETING"]]()


def merge_shares(step, name="share"):
    if os.environ["MEETING"] == "broadcast":
        torch.save(step, out / f"{name}-{rank}")
    else:
        (out / f"{name}-{rank}").write_text(str(step))
    meet()
    if rank == 0:
        read = torch.load if os.environ["MEETING"] == "broadcast" else lambda path: int(path.read_text())
        with open(out / "merged.jsonl", "a") as merged:
            merged.write(json.dumps([step, *(read(out / f"{name}-{each}") for each in range(world))]) + "\n")


merge_shares(0, "setup")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
for step in itertools.count(1):
    if (rank, step) == (world - 1, int(os.environ["STALLS_IN"])) and not (out / "stalls").exists():
        (out / "stalls").touch()
        time.sleep(1000)
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().mean().backward()
    optimizer.step()
    meet()
    if step % 10 == 0 and "AFTER_LOOP" not in os.environ:
        merge_shares(step)
    with open(out / f"{rank}.jsonl", "a") as notes:
        notes.write(json.dumps({"step": step, "pid": os.getpid()}) + "\n")
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
merge_shares(step + 1)
