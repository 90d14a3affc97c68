"""A DDP program in which each rank counts through its own shard in several ways, and wraps at its own length.

The last rank stalls once in step ``STALLS_IN``, so that a test can remove it there. A new process stays in its setup
while the file ``hold`` exists. With ``RESHUFFLES``, one more order of the shard is drawn at each wrap. The program ends
like ``quorum_ddp.py``.
"""

import itertools
import json
import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist


class Reader:
    def __init__(self, rows):
        self.rows, self.at, self.passes = rows, 0, 0

    def take(self):
        row = self.rows[self.at]
        self.at += 1
        if self.at == len(self.rows):
            self.at = 0
            self.passes += 1
        return row


def by_index(rows):
    while True:
        for index in range(len(rows)):
            yield rows[index]


def by_item(rows):
    while True:
        yield from rows


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    first = 1000 * rank
    shard = list(range(first, first + (23, 37)[rank]))
    offset, row, order = 0, first, list(shard)
    reader, indexed, items, cycle = Reader(shard), by_index(shard), by_item(shard), itertools.cycle(shard)
    loader = torch.utils.data.DataLoader(shard)
    batches = iter(loader)
    deadline = time.monotonic() + 180
    while (out / "hold").exists() and time.monotonic() < deadline:
        time.sleep(0.05)

    for step in itertools.count(1):
        if (rank, step) == (1, int(os.environ["STALLS_IN"])) and not (out / "stalls").exists():
            time.sleep(0.5)  # for the record of the last step
            (out / "stalls").touch()
            time.sleep(1000)
        if (batch := next(batches, None)) is None:
            batches = iter(loader)
            batch = next(batches)
        rows = {"offset": shard[offset], "row": row, "reader": reader.take(), "indexed": next(indexed)}
        rows |= {"items": next(items), "cycle": next(cycle), "loader": int(batch)}
        note = {"step": step, "pid": os.getpid(), "rows": rows, "passes": reader.passes, "shuffled": order[offset]}
        offset = (offset + 1) % len(shard)
        if offset == 0 and "RESHUFFLES" in os.environ:
            order = random.Random(reader.passes).sample(shard, len(shard))
        row = row + 1 if row < shard[-1] else first
        optimizer.zero_grad()
        model(torch.ones(2, 4)).square().mean().backward()
        optimizer.step()
        with open(out / f"{rank}.jsonl", "a") as notes:
            notes.write(json.dumps(note) + "\n")
        told = torch.tensor(int((out / "stop").exists()))
        dist.all_reduce(told, dist.ReduceOp.MAX)
        if told:
            return
        time.sleep(pause)


out, pause = Path(sys.argv[1]), float(sys.argv[2])
main()
