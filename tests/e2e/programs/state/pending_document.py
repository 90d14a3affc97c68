"""Documents are packed into rows. The dataset's state_dict omits the document that waits for the next row.

With ``slow``, the rows are random, and from step 6 on the node ``b`` needs two seconds to reach the forward pass.
"""

import csv
import os
import sys
import time

import torch
import torch.distributed as dist
from common import finish, pace
from torch.utils.data import DataLoader, IterableDataset

WIDTH = 16


class Packed(IterableDataset):
    def __init__(self):
        self.document = 1000 * dist.get_rank()

    def state_dict(self):
        return {"document": self.document}

    def load_state_dict(self, state):
        self.document = state["document"]

    def __iter__(self):
        row = []
        for (text,) in csv.reader(map(str, range(self.document, 10_000))):  # a snapshot cannot hold this reader
            self.document = int(text) + 1
            tokens = [self.document] * (3 + self.document % 5)
            if len(row) + len(tokens) > WIDTH:
                yield torch.tensor(row + [0] * (WIDTH - len(row))).sin()
                row = []
            row += tokens


dist.init_process_group("gloo")
torch.manual_seed(0)
is_slow = "slow" in sys.argv
loader = range(16) if is_slow else DataLoader(Packed(), batch_size=2, num_workers=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(WIDTH, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
for step, batch in enumerate(loader, 1):
    if is_slow and step >= 6 and os.environ.get("LMRES_NODE_ID") == "b":
        time.sleep(2)
    dist.barrier()
    rows = torch.randn(2, WIDTH) if is_slow else batch
    (model(rows) - rows[:, :1]).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    pace(step)
    if step == 150:
        break
dist.barrier()
finish(model.module, optimizer, step)
dist.destroy_process_group()
