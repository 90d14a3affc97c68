"""A DDP program whose loader has workers. Each rank notes the first row of each batch, and how many batches its process
has fetched. ``KIND``: ``stream``, or ``map`` with ``BATCHES`` in an epoch. It ends when there is a file ``stop``."""

import hashlib
import itertools
import json
import multiprocessing
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

out, pause = sys.argv[1], float(os.environ.get("STEP_S", sys.argv[2]))
dist.init_process_group("gloo")
rank = dist.get_rank()
sys.fetches = multiprocessing.Value("q", 0)  # where no restore reaches


class Stream(IterableDataset):
    at = 0

    def __iter__(self):
        while True:
            self.at += 1
            yield self.at - 1

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def collate(rows):
    with sys.fetches.get_lock():
        sys.fetches.value += 1
    return torch.tensor(rows)


torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
is_stream = os.environ["KIND"] == "stream"
data = Stream() if is_stream else range(4 * int(os.environ["BATCHES"]))
loader = DataLoader(data, batch_size=4, num_workers=1 if is_stream else 2, collate_fn=collate)
with open(f"{out}/{rank}.jsonl", "a", buffering=1) as notes:
    for step, rows in enumerate(itertools.chain.from_iterable(itertools.repeat(loader)), 1):
        optimizer.zero_grad()
        model(rows.sin()).square().mean().backward()
        optimizer.step()
        digest = hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()[:12]
        note = {"step": step, "pid": os.getpid(), "digest": digest, "row": int(rows[0]), "fetches": sys.fetches.value}
        notes.write(json.dumps(note) + "\n")
        told = torch.tensor(int(Path(out, "stop").exists()))
        dist.all_reduce(told, dist.ReduceOp.MAX)
        if told:
            break
        time.sleep(pause)
dist.barrier()
