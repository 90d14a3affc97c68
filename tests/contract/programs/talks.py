"""Communicates in every step, in many ways. ``--large``: once, rank 0 gets a large object.
``--pipeline``: rank 1 receives before its forward.

In a resumed run rank 1 leaves out its sends between steps 5 and 10, so a repeated step would never end.
"""

import os
import sys

import torch
import torch.distributed as dist
from common import finish
from torch import nn
from torch.distributed import _functional_collectives as functional
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.distributed_c10d import all_gather_object, all_reduce
from torch.distributed.tensor import DTensor, Shard

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.group.WORLD
mesh = init_device_mesh("cpu", (2,))
torch.manual_seed(1)
net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
is_pipeline = "--pipeline" in sys.argv
model = net if is_pipeline else nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(2 + rank)
table = torch.arange(10.0)


class PythonGroup(dist.ProcessGroup):
    def allreduce(self, tensors, opts=None):
        return world._get_backend(torch.device("cpu")).allreduce(tensors)


own_group = PythonGroup(rank, 2)


def on_tensors(loss, step):
    total, parts, whole = loss.clone(), [torch.empty(1) for _ in range(2)], torch.empty(2, dtype=torch.int64)
    all_reduce(total)
    dist.all_reduce(total, async_op=True).wait(dist.default_pg_timeout)
    total = dist.all_reduce(total, async_op=True).get_future().wait()[0]
    dist.all_reduce(total, group=own_group)
    world.allreduce([total]).wait()
    dist.all_gather(parts, loss[None])
    dist.all_gather_into_tensor(whole.fill_(99), torch.tensor([step % 10]))
    chosen = torch.tensor([3 if rank == 0 else 99])
    dist.broadcast(chosen, 0)
    total += table[whole].sum() + table[chosen].sum() + parts[1][0] + functional.all_reduce(loss, "sum", world)
    total += DTensor.from_local(loss[None], mesh, [Shard(0)]).full_tensor().sum()
    if rank == 0:
        dist.recv(chosen.fill_(99))
        total += table[chosen].sum()
    elif os.environ["LMRES_GENERATION"] == "1" or not 5 <= step < 10:
        dist.send(torch.tensor([2]), 0)
    dist.barrier()
    dist.monitored_barrier()
    return total.item()


def on_objects(loss, step):
    value = repr(loss.item() if "--large" in sys.argv else loss.detach())
    everywhere, first, one, sent = [None, None], [value], [None], [value]
    gathered = [None, None] if rank == 0 else None
    all_gather_object(everywhere, value)
    dist.broadcast_object_list(first, 0)
    dist.gather_object(value + " " * (2 << 20) * ("--large" in sys.argv and step == 3), gathered)
    dist.scatter_object_list(one, everywhere[::-1])
    source = dist.recv_object_list(sent, 1) if rank == 0 else dist.send_object_list(sent, 0)
    return everywhere, first, one, source, rank or sent, gathered and len(gathered)


def train():
    seen = []
    for step in range(14):
        x = torch.randn(3 + (0 if is_pipeline else step % (3 + rank)), 4)
        if is_pipeline and rank == 1:
            dist.recv(x, 0)
        y = model(x)
        if is_pipeline and rank == 0:
            dist.send(y.detach(), 1)
        loss = (y - x).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        seen.append(loss.item() if is_pipeline else (on_tensors(loss.detach(), step), on_objects(loss, step)))
    return seen


seen = train()
finish(net, optimizer, seen)
dist.barrier()
dist.destroy_process_group()
