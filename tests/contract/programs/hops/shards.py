"""`for step in range` with a hand-written loader of shards that are too large to be noted."""

import numpy as np
import torch
from common import loss_of, make


class Shards:
    def __init__(self):
        self.shard, self.position = 0, 0
        self.tokens = self.load()

    def load(self):
        return torch.tensor(np.random.default_rng(self.shard).random(20_000, dtype="f4"))

    def next_batch(self):
        batch = self.tokens[self.position : self.position + 64].view(8, 8)
        self.position += 64
        if self.position + 64 > len(self.tokens):
            self.shard, self.position = (self.shard + 1) % 50, 0
            self.tokens = self.load()
        return batch


loader = Shards()
model, optimizer = make()
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 300_000)
for step in range(300_000):
    x = loader.next_batch()
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    schedule.step()
    print(step, loss.item(), loader.shard)
