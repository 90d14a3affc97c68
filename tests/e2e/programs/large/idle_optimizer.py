"""A pipeline whose frozen first stage has an optimizer like every stage, as frameworks build it. That stage has no
backward pass, and all ranks evaluate after the first step."""

import torch
import torch.distributed as dist
from fault import die_once, pause, result

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8)).requires_grad_(rank == 1)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
data = torch.randn(48, 4, 8, generator=torch.Generator().manual_seed(5))


def through_the_pipeline(x):
    if rank == 0:
        dist.send(model(x), 1)
        return None
    hidden = torch.empty_like(x)
    dist.recv(hidden, 0)
    return (model(hidden) - x.flip(1)).pow(2).mean()


for step, x in enumerate(data):
    loss = through_the_pipeline(x)
    if loss is not None:
        loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 20 == 0:
        with torch.no_grad():
            for sample in data[:12]:
                through_the_pipeline(sample)
    with open(f"steps{rank}.log", "a") as log:
        print(step, file=log)
    pause()
    die_once(step == 30 and rank == 1)
with open(f"steps{rank}.log") as steps:
    result(model, model[1].running_mean.sum().item(), steps.read().split().count("5"))
dist.destroy_process_group()
