"""A stream loads shards that are too large to be noted, and holds them where no variable of the program is."""

import numpy as np
import torch
from common import loss_of, make
from torch.utils.data import DataLoader, IterableDataset


class Shards(IterableDataset):
    def __iter__(self):
        for number in range(1000):
            shard = np.random.default_rng(number).random((700, 128), dtype="f4")
            for at in range(len(shard)):
                yield torch.tensor(shard[at, :8])


model, optimizer = make()
for step, x in enumerate(DataLoader(Shards())):
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
