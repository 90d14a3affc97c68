"""Three folds with models of equal shapes. The garbage collector frees a different finished model on each rank."""

import gc
import weakref

import torch
import torch.distributed as dist
from common import finish, pace

FOLD_STEPS = 10
COLLECTIONS = {(0, 1): 2, (1, 0): 2, (1, 2): 1}
"""The oldest generation that a rank collects in a fold. Rank 0 frees the first model, and rank 1 only the second."""


def train(fold):
    torch.manual_seed(fold)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    model.cycle = [model]
    models.add(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    for at in range(FOLD_STEPS):
        optimizer.zero_grad()
        model(torch.full((2, 4), 1.0 + rank + at).sin()).square().mean().backward()
        optimizer.step()
        if at == 3 and (rank, fold) in COLLECTIONS:
            gc.collect(COLLECTIONS[rank, fold])
        pace(fold * FOLD_STEPS + at + 1)
    if fold == 2:
        gc.collect()
        finish(model.module, optimizer, "models alive:", len(models))


gc.disable()
models = weakref.WeakSet()
dist.init_process_group("gloo")
rank = dist.get_rank()
for fold in range(3):
    train(fold)
dist.destroy_process_group()
