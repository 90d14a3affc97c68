"""A trainer with the two calls and torch's own loaders. Its arithmetic is exact, and an epoch has five batches."""

import sys

import torch
from torch.utils.data import DataLoader, DistributedSampler

import lmres

torch.manual_seed(0)
rows = torch.arange(80.0).view(10, 8)
sampler = DistributedSampler(rows, 1, 0)
options = {
    "shuffled": {"shuffle": True},
    "generator": {"shuffle": True, "generator": torch.Generator().manual_seed(1), "num_workers": 1},
    "sampler": {"sampler": sampler},
}
loader = DataLoader(rows, 2, **options[sys.argv[1]])
model = torch.nn.Linear(8, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.5)
progress = {"epoch": 0}

step = 0
if session := lmres.session():
    session.add_state("loader", loader)
    session.add_state("progress", progress)
    step = session.restore()

while progress["epoch"] < 3:
    sampler.set_epoch(progress["epoch"])
    for rows_of_step in loader:
        batch = rows_of_step + torch.randint(4, ())
        model(batch).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        print("step", step, batch.tolist())
        if session:
            session.end_step(step)
    progress["epoch"] += 1
print("FINAL", model.weight.tolist())
