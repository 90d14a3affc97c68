"""A function builds a loader and returns only its iterator, as Megatron-LM does. The arguments choose the loader."""

import sys

import torch
from fault import after_step, result
from torch.utils.data import DataLoader, IterableDataset, TensorDataset


class Stream(IterableDataset):
    def __iter__(self):
        generator = torch.Generator().manual_seed(1)
        while True:
            yield (torch.randn(8, generator=generator),)


class Wrapped:
    def __init__(self, iterator):
        self.iterator = iterator

    def __next__(self):
        return next(self.iterator)


def batches():
    loader_class = DataLoader
    if "stateful" in sys.argv:
        from torchdata.stateful_dataloader import StatefulDataLoader as loader_class
    data = Stream() if "stream" in sys.argv else TensorDataset(torch.randn(200, 8))
    workers = {} if "local" in sys.argv else {"num_workers": 2, "persistent_workers": True}
    iterator = iter(loader_class(data, batch_size=4, shuffle="shuffled" in sys.argv, **workers))
    return Wrapped(iterator) if "wrapped" in sys.argv else iterator


torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
source = batches()
for step in range(1, 41):
    if "renewed" in sys.argv and step == 20:
        source = batches()
    (x,) = next(source)
    optimizer.zero_grad()
    (model(x) - x.flip(1)).pow(2).mean().backward()
    optimizer.step()
    after_step(step)
result(model, step)
