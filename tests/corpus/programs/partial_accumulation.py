"""DDP accumulates over three batches, with a shorter group at the end. The caller rounds the result of each epoch."""

import contextlib

import torch
import torch.distributed as dist
from fault import after_step, result

dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(180, 4), torch.randn(180, 1))
sampler = torch.utils.data.DistributedSampler(data)
loader = torch.utils.data.DataLoader(data, batch_size=4, sampler=sampler)
net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=40)
steps, means = 0, []


def train_epoch():
    global steps
    total = torch.zeros(())
    for i, (x, y) in enumerate(loader, 1):
        is_last = i % 3 == 0 or i == len(loader)
        with contextlib.nullcontext() if is_last else model.no_sync():
            loss = torch.nn.functional.mse_loss(model(x), y)
            (loss / 3).backward()
        total += loss.detach()
        if is_last:
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            steps += 1
            after_step(steps)
    dist.all_reduce(total)
    return total.item() / len(loader) / 2


for epoch in range(5):
    sampler.set_epoch(epoch)
    means.append(round(train_epoch(), 4))
result(net, steps, means)
dist.barrier()
dist.destroy_process_group()
