"""A DDP loop over epochs."""

import settings
import torch
import torch.distributed as dist
from common import Rows, finish, net
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(1)
model = torch.nn.parallel.DistributedDataParallel(net())
optimizer = torch.optim.AdamW(model.parameters(), settings.LEARNING_RATE)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.97**step)
rows = Rows()
loader = DataLoader(rows, 4, sampler=DistributedSampler(rows))
step = 0
for epoch in range(settings.STEPS // len(loader)):
    loader.sampler.set_epoch(epoch)
    for x, y in loader:
        optimizer.zero_grad()
        settings.final_loss(torch.nn.functional.cross_entropy(model(x), y), step).backward()
        optimizer.step()
        scheduler.step()
        step += 1
        settings.after_step(step, scheduler)
finish(model, optimizer, step)
dist.destroy_process_group()
