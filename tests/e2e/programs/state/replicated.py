"""Less usual ways to train replicas, selected by name. Each rank has its own data."""

import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import CLASSES, FEATURES, Rows, finish, net, pace
from torch import nn
from torch.nn.parallel import DistributedDataParallel

kind = sys.argv[1]
dist.init_process_group("gloo")
torch.manual_seed(1)
data = Rows()
if kind == "gan":
    models = [DistributedDataParallel(nn.Linear(6, FEATURES)), DistributedDataParallel(net())]
    optimizers = [torch.optim.Adam(model.parameters(), 1e-2) for model in models]
elif kind == "by_hand":
    models = [net()]
    optimizers = [torch.optim.Adam(models[0].parameters(), 1e-2)]
else:
    models = [DistributedDataParallel(nn.Linear(FEATURES, CLASSES))]
    optimizers = [torch.optim.LBFGS(models[0].parameters(), 0.1, max_iter=3, history_size=4)]
torch.manual_seed(10 + dist.get_rank())


def gan(x, y):
    generator, critic = models
    with torch.no_grad():
        fake = generator(torch.randn(8, 6))
    optimizers[1].zero_grad()
    scores = critic(torch.cat([fake, x]))
    (scores[:8].mean() - scores[8:].mean()).backward()
    optimizers[1].step()
    optimizers[0].zero_grad()
    F.softplus(-critic(generator(torch.randn(8, 6)))).mean().backward()
    optimizers[0].step()


def lbfgs(x, y):
    def closure():
        optimizers[0].zero_grad()
        loss = F.cross_entropy(models[0](x), y)
        loss.backward()
        loss = loss.detach()
        dist.all_reduce(loss)  # all ranks must stop in the same iteration
        return loss

    optimizers[0].step(closure)


def by_hand(x, y):
    optimizers[0].zero_grad()
    F.cross_entropy(models[0](x), y).backward()
    for parameter in models[0].parameters():
        dist.all_reduce(parameter.grad)
        parameter.grad /= dist.get_world_size()
    optimizers[0].step()


for step in range(1, 13):
    rows = [(step * 5 + dist.get_rank() + i) % len(data) for i in range(8)]
    {"gan": gan, "lbfgs": lbfgs, "by_hand": by_hand}[kind](data.x[rows], data.y[rows])
    pace(step)
finish(nn.ModuleList(models), optimizers[-1], step)
dist.barrier()
dist.destroy_process_group()
