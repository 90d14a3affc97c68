"""Training with CUDA graphs in several forms, with dropout, a schedule and averaged gradients. The first argument:

* ``late``: the forward, the backward and the reduction are recorded in step 7, which a counter decides.
* ``closure``: the same, but the counter and the graph are in a closure.
* ``epochs``: the whole step is recorded again in each epoch, because the learning rate is a constant of the graph.
* ``layers``: ``make_graphed_callables`` records two layers in the setup. The rest is eager.

NAN_AT: the step whose batch is NaN. STUCK_AT: the step before which the host of rank 1 hangs. Both happen only in the
first start, unless IN_EVERY_START is set. ASSERTS: the device asserts that each loss is finite.
"""

import os
import sys
import threading
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "state"))

import fakecuda
import torch
import torch.distributed as dist
from common import finish, pace
from torch import nn

FORM, EPOCHS, BATCHES = sys.argv[1], 3, 12

dist.init_process_group("nccl")
torch.manual_seed(0)
blocks = [nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Dropout(0.2)) for _ in range(2)]
model = nn.Sequential(*blocks, nn.Linear(8, 8)).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
torch.manual_seed(1 + dist.get_rank())
data = list(torch.randn(BATCHES, 4, 8))
if FORM == "layers":
    samples = tuple((torch.randn(4, 8).cuda().requires_grad_(),) for _ in blocks)
    torch.cuda.make_graphed_callables(tuple(blocks), samples)


def is_planted(variable, step):
    is_first_start = os.environ["LMRES_GENERATION"] == "1"
    return str(step) == os.environ.get(variable) and (is_first_start or "IN_EVERY_START" in os.environ)


def forward_and_backward(x):
    loss = (model(x * 2) - x.flip(1)).pow(2).mean()
    loss.backward()
    if "ASSERTS" in os.environ:
        torch._assert_async(loss.isfinite())
    for parameter in model.parameters():
        dist.all_reduce(parameter.grad)
    return loss.detach()


def whole_step(x):
    loss = forward_and_backward(x)
    optimizer.step()
    return loss


class Graphed:
    def __init__(self, function, x):
        self.graph, self.input = torch.cuda.CUDAGraph(), x
        optimizer.zero_grad()
        with torch.cuda.graph(self.graph):
            self.output = function(x)

    def __call__(self, x):
        self.input.copy_(x)
        self.graph.replay()
        return self.output


def graphed_after(eager_calls, function):
    graphed = None

    def call(x):
        nonlocal eager_calls, graphed
        if eager_calls:
            eager_calls -= 1
            optimizer.zero_grad()
            return function(x.requires_grad_())
        graphed = graphed or Graphed(function, x)
        return graphed(x)

    return call


def main():
    counting_step = graphed_after(6, forward_and_backward)
    step, graphed, total = 0, None, torch.zeros(()).cuda()
    for epoch in range(EPOCHS):
        for index, row in enumerate(data):
            step += 1
            x = row.cuda()
            if is_planted("NAN_AT", step):
                x = x * float("nan")
            if is_planted("STUCK_AT", step) and dist.get_rank() == 1:
                threading.Event().wait()

            if FORM == "late" and step == 7:
                graphed = Graphed(forward_and_backward, x)
            if FORM == "epochs" and index == (0 if epoch else 2):
                graphed = Graphed(whole_step, x)
            if FORM == "closure":
                loss = counting_step(x)
                optimizer.step()
            elif graphed is None:
                optimizer.zero_grad()
                loss = whole_step(x.requires_grad_())
            else:
                loss = graphed(x)
                if FORM == "late":
                    optimizer.step()
            total += loss.nan_to_num()
            pace(step)
        schedule.step()
    return total.item()


total = main()
print("REPLAYS", fakecuda.stats["replays"], flush=True)
is_finite = all(parameter.isfinite().all() for parameter in model.cpu().parameters())
finish(model, torch.optim.SGD(model.parameters()), total, is_finite)
dist.destroy_process_group()
