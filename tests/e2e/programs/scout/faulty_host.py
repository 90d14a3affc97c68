"""Training in which the node "b" deadlocks in its first two generations: ``faulty_host.py ddp|pipeline``.

The pipeline has one stage on each rank, and only sends and receives. The second deadlock comes after lmres has stopped
recording collectives in Python.
"""

import os
import sys
import threading

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "..", "state"))

import torch
import torch.distributed as dist
from common import finish, pace
from torch import nn

STEPS = 200
DEADLOCK_STEPS = {"1": 10, "2": 190}
LOCK = threading.Lock()


def read_batch(step):
    with LOCK:
        if os.environ.get("LMRES_NODE_ID") == "b" and step == DEADLOCK_STEPS.get(os.environ["LMRES_GENERATION"]):
            LOCK.acquire()
    return torch.randn(8, 16, generator=torch.Generator().manual_seed(step))


def run_stage(model, x):
    rank = dist.get_rank()
    if rank > 0:
        dist.recv(x, rank - 1)
    output = model(x.requires_grad_())
    gradient = output.detach().clone()
    if rank < dist.get_world_size() - 1:
        dist.send(output.detach(), rank + 1)
        dist.recv(gradient, rank + 1)
    output.backward(gradient)
    if rank > 0:
        dist.send(x.grad, rank - 1)


def main(kind):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(16, 16), nn.Tanh())
    model = nn.parallel.DistributedDataParallel(net) if kind == "ddp" else net
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    for step in range(1, STEPS + 1):
        x = read_batch(step)
        if kind == "ddp":
            model(x).square().mean().backward()
        else:
            run_stage(model, x)
        optimizer.step()
        optimizer.zero_grad()
        pace(step)
    finish(net, optimizer)
    dist.barrier()


main(sys.argv[1])
