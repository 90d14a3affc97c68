"""An endless iterable dataset with a shuffle buffer and without state_dict."""

import random
import sys

import numpy as np
import torch
from common import loss_of, make
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

WORKERS = 2 * ("--workers" in sys.argv)


class Stream(IterableDataset):
    def rows(self, seed):
        while True:
            seed += 2
            yield from np.random.default_rng(seed).random((500, 8)).tolist()

    def __iter__(self):
        rng, buffer = random.Random(5), []
        for row in self.rows(get_worker_info().id if WORKERS else 0):
            buffer.append(row)
            if len(buffer) > 50:
                yield buffer.pop(rng.randrange(50))


model, optimizer = make()
for step, rows in enumerate(DataLoader(Stream(), batch_size=4, num_workers=WORKERS, collate_fn=list)):
    x = torch.tensor(rows)
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
