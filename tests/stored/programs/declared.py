"""A trainer for ``workers.resume: declared``. With STORING, it has the form of release 0.10.0, and ends at step 12.

Its arithmetic is exact. An epoch has five batches, and each step draws random numbers before its forward pass.
"""

import os
import random

import torch
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import lmres

IS_STORING = "STORING" in os.environ
random.seed(0)
torch.manual_seed(0)
rows = torch.arange(40.0).view(10, 4)
sampler = StatefulDistributedSampler(rows, 1, 0)
loader = StatefulDataLoader(rows, 2, sampler=sampler, generator=torch.Generator())
model = torch.nn.Linear(4, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.5)
noise = torch.Generator().manual_seed(1)
total = torch.zeros(4)

start = 0
if session := lmres.session():
    session.add_state("loader", loader)
    session.add_state("noise", noise)
    session.add_state("total", total)
    start = session.resume_step if IS_STORING else session.restore()


def batches(epoch):
    while True:
        sampler.set_epoch(epoch)
        yield from loader
        epoch += 1


source = batches(start // len(loader))
for step in range(start, 12 if IS_STORING else 16):
    batch = next(source) + torch.randint(4, (2, 4), generator=noise) + torch.randint(4, ()) + random.randrange(4)
    model(batch).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    total += batch.sum(0)
    print("step", step + 1, batch.tolist())
    if session and not IS_STORING:
        session.end_step(step + 1)
print("FINAL", model.weight.tolist(), total.tolist())
