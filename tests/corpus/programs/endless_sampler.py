"""The loader repeats its sampler endlessly, so that its workers survive the epochs. The loop still calls ``set_epoch``.

The argument is the number of workers. They draw the first indices of an epoch before that call.
"""

import sys

import torch
from fault import after_step, result
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


class Repeated:
    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        while True:
            yield from self.batches


class EndlessLoader(DataLoader):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.length = len(self.batch_sampler)
        object.__setattr__(self, "batch_sampler", Repeated(self.batch_sampler))
        self.iterator = super().__iter__()

    def __iter__(self):
        for _ in range(self.length):
            yield next(self.iterator)


torch.manual_seed(0)
data = TensorDataset(torch.randn(12, 4), torch.randn(12, 1))
sampler = DistributedSampler(data, num_replicas=1, rank=0)
loader = EndlessLoader(data, batch_size=4, sampler=sampler, num_workers=int(sys.argv[1]))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
step = 0

for epoch in range(14):
    sampler.set_epoch(epoch)
    for x, y in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        step += 1
        after_step(step)
result(model, step)
