"""A pipeline of two stages with the same code: each replaces the parts that it lacks by nn.Identity."""

import torch
import torch.distributed as dist
from fault import after_step, result
from torch import nn

dist.init_process_group("gloo")
is_first = dist.get_rank() == 0
torch.manual_seed(dist.get_rank())
embed = nn.Embedding(16, 8) if is_first else nn.Identity()
blocks = nn.Sequential(nn.Linear(8, 8), nn.Tanh())
head = nn.Identity() if is_first else nn.Linear(8, 16)
stage = nn.ModuleList([embed, blocks, head])
optimizer = torch.optim.AdamW(stage.parameters(), 0.01)
data, steps = torch.Generator().manual_seed(7), 0
for step in range(40):
    x = tokens = torch.randint(16, (8,), generator=data)
    if not is_first:
        x = torch.empty(8, 8)
        dist.recv(x, 0)
        x.requires_grad_()
    out = head(blocks(embed(x)))
    if is_first:
        dist.send(out.detach(), 1)
        gradient = torch.empty_like(out)
        dist.recv(gradient, 1)
        out.backward(gradient)
    else:
        nn.functional.cross_entropy(out, (tokens + 1) % 16).backward()
        dist.send(x.grad, 0)
    optimizer.step()
    optimizer.zero_grad()
    steps += 1
    after_step(steps)
dist.barrier()
result(stage, steps)
dist.barrier()
dist.destroy_process_group()
