"""Persistent loader workers read the epoch from a shared value, and count broken samples in another."""

import multiprocessing
import random

import torch
from fault import after_step, result


class Shards(torch.utils.data.IterableDataset):
    def __init__(self, shards):
        self.shards, self.epoch, self.broken = shards, multiprocessing.Value("i", 0), multiprocessing.Value("i", 0)

    def __iter__(self):
        worker, order = torch.utils.data.get_worker_info(), list(range(len(self.shards)))
        random.Random(self.epoch.value).shuffle(order)
        for shard in order[worker.id :: worker.num_workers]:
            for sample in self.shards[shard]:
                if sample.isfinite().all():
                    yield sample
                else:
                    with self.broken.get_lock():
                        self.broken.value += 1


torch.manual_seed(0)
shards = torch.randn(6, 9, 4)
shards[:, 3, 0] = float("nan")
data = Shards(shards)
loader = torch.utils.data.DataLoader(data, batch_size=4, num_workers=2, persistent_workers=True)
model = torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.Linear(2, 4))
optimizer, steps = torch.optim.AdamW(model.parameters(), 0.01), 0
for epoch in range(4):
    data.epoch.value = epoch
    for x in loader:
        optimizer.zero_grad()
        (model(x) - x).pow(2).mean().backward()
        optimizer.step()
        steps += 1
        after_step(steps)
result(model, steps, data.broken.value)
