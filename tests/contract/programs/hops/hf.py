"""An iterable dataset of Hugging Face, perhaps with a shuffle buffer."""

import sys

import datasets
import numpy as np
import torch
from common import loss_of, make
from torch.utils.data import DataLoader

SHUFFLE = "--shuffle" in sys.argv


def rows(shards):
    for shard in shards:
        for row in np.random.default_rng(shard).random((200, 8)).tolist():
            yield {"x": row}


data = datasets.IterableDataset.from_generator(rows, gen_kwargs={"shards": list(range(6))})
data = data.shuffle(seed=1, buffer_size=50) if SHUFFLE else data
loader = DataLoader(data, batch_size=2, collate_fn=lambda batch: torch.tensor([row["x"] for row in batch]))
model, optimizer = make()
for epoch in range(1000):
    for x in loader:
        loss = loss_of(model(x), x)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(epoch, loss.item())
