"""Healthy DDP training whose last rank meets a new shape, and then compiles inside ``backward()`` for ``PAUSE_S``."""

import os
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "..", "state"))

import torch
import torch.distributed as dist
from common import finish, pace
from functorch.compile import make_boxed_func
from torch import nn
from torch._dynamo.backends.common import aot_autograd

NEW_SHAPE_STEP = 8


def compile_forward(graph, inputs):
    return make_boxed_func(graph.forward)


def compile_backward(graph, inputs):
    is_in_backward = torch._C._current_graph_task_id() != -1
    if step == NEW_SHAPE_STEP:
        assert is_in_backward, "the backward was expected to be compiled lazily"
        end_s = time.monotonic() + float(os.environ["PAUSE_S"])
        while time.monotonic() < end_s:
            sum(range(10**4))
    return make_boxed_func(graph.forward)


dist.init_process_group("gloo")
torch.manual_seed(0)
net = nn.Linear(8, 8)
model = nn.parallel.DistributedDataParallel(net)
backend = aot_autograd(fw_compiler=compile_forward, bw_compiler=compile_backward)
criterion = torch.compile(lambda y: y.sin().square().mean(), backend=backend, dynamic=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, NEW_SHAPE_STEP + 4):
    rows = 5 if (step, dist.get_rank()) == (NEW_SHAPE_STEP, 1) else 4
    criterion(model(torch.full((rows, 8), step / 10))).backward()
    optimizer.step()
    optimizer.zero_grad()
    pace(step)
dist.barrier()
finish(net, optimizer)
