"""Ways to make a step: ``skipped.py KIND [STEP...]``. In the given steps it makes no update and keeps its buffers."""

import sys
from types import SimpleNamespace

import torch
from common import FEATURES, finish, net
from torch import nn


class SignDescent(torch.optim.Optimizer):
    """Has no graph break, unlike the optimizers of torch."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.sub_(parameter.grad.sign(), alpha=0.01)


kind, left_out = sys.argv[1], set(map(int, sys.argv[2:]))
torch.manual_seed(0)
model, critic = net(dropout=0.0), nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
first, *rest = model.parameters()
if kind == "by_hand":
    optimizer = SimpleNamespace(step=lambda: [each.data.add_(each.grad, alpha=-0.01) for each in rest])
    other = SimpleNamespace(state={}, param_groups=[])
elif kind == "in_graph":
    optimizer = SignDescent(rest)
    other = SimpleNamespace(state={}, param_groups=[])
else:
    optimizer = (torch.optim.LBFGS if kind == "closure" else torch.optim.Adam)(rest, lr=0.01)
    other = torch.optim.SGD([first, *critic.parameters()], lr=0.01, momentum=0.9)
if kind == "in_backward":
    for parameter in rest:
        own = torch.optim.Adam([parameter], lr=0.01)
        parameter.register_post_accumulate_grad_hook(lambda _, own=own: (update(own), own.zero_grad())[1])
if kind in ("compiled", "in_graph"):
    optimizer.step = torch.compile(optimizer.step, backend="eager", fullgraph=kind == "in_graph")


def update(each, *closure):
    if step not in left_out:
        each.step(*closure)
    elif closure:
        closure[0]()


def backward():
    loss = critic(model(x)).add(1).pow(4).mean()
    loss.backward()
    return loss


for step in range(1, 9):
    x, buffers = torch.randn(8, FEATURES), [*model.buffers(), *critic.buffers()]
    before = [each.clone() for each in buffers]
    model.zero_grad()
    critic.zero_grad()
    if kind == "closure":
        update(optimizer, lambda: (optimizer.zero_grad(), backward())[1])
    else:
        backward()
        if kind == "accumulated":
            backward()
        if kind != "in_backward":
            update(optimizer)
        if kind == "in_turn":
            backward()
        if kind in ("in_turn", "together"):
            update(other)
    for buffer, values in zip(buffers, before, strict=True) if step in left_out else ():
        buffer.copy_(values)
finish(nn.Sequential(model, critic), other)
