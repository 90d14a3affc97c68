"""What programs keep in unusual places, selected by name."""

import functools
import os
import sys

import numpy as np
import torch
import torch.nn.functional as F
from common import CLASSES, FEATURES, Rows, finish, net, pace
from torch import nn

kind = sys.argv[1]
life = int(os.environ["LMRES_GENERATION"])
torch.manual_seed(1)
data, model = Rows(), net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
frozen = nn.Sequential(nn.Linear(FEATURES, FEATURES), nn.Tanh()).requires_grad_(False)
total = 0.0
if kind == "made":  # as from the order of a set, or entropy of the system
    data.x = data.x.flip(0) if life == 2 else data.x


def averages():
    """By parameter, and in a list of names and tensors that is too long to be walked."""
    by_parameter = {p: p.detach().clone() for p in model.parameters()}
    listed = [(str(i), torch.zeros(2)) for i in range(300)]

    def update(loss):
        with torch.no_grad():
            for p, average in by_parameter.items():
                average.lerp_(p, 0.1)
            for i, (_, average) in enumerate(listed):
                average.add_(loss, alpha=i)
        return sum(float(a.double().sum()) for a in (*by_parameter.values(), *(a for _, a in listed)))

    return update


def deep():
    """In objects in objects."""
    inner = functools.reduce(lambda value, _: [{"next": value}], range(4), {"sum": torch.zeros(())})

    def update(loss):
        found = inner
        for _ in range(4):
            found = found[0]["next"]
        found["sum"] = found["sum"] + loss
        return float(found["sum"])

    return update


def features():
    """Computed once by a frozen model, for more samples than can be walked."""
    known = {}

    def update(loss):
        start = 900 * (step % 6)
        if start not in known:
            with torch.no_grad():
                x = torch.linspace(0, 1, 900 * FEATURES).view(900, FEATURES) * (1 + start)
                known.update(zip(range(start, start + 900), frozen(x)))
        return float(known[start + 7].sum()) + len(known)

    return update


@functools.cache
def computed(row):
    with torch.no_grad():
        return frozen(data.x[row])


def cached():
    """In a cached function."""
    return lambda loss: float(computed(step % 8).sum())


def table():
    """In a large array."""
    values = np.zeros((CLASSES, 1 << 21), np.float32)

    def update(loss):
        with torch.no_grad():
            values[:] = 0.5 * values + model(data.x[:CLASSES]).mean(1, keepdim=True).expand(-1, 1 << 21).numpy()
        return 0.0

    return update


def saved():
    """The checkpoint that was written last, whose tensors are those of the optimizer."""
    optimizer.param_groups[0]["momentum"] = 0.9
    last = {}

    def update(loss):
        before = float(last["state"][0]["momentum_buffer"].sum()) if last else 0.0
        last.update(optimizer.state_dict())
        return before

    return update


def inference():
    """Tensors that were made in inference mode, before and between steps."""
    with torch.inference_mode():
        best = [frozen(data.x).sum()]

    def update(loss):
        with torch.inference_mode():
            best[0] = torch.minimum(best[0], loss * 2)
        return float(best[0])

    return update


def rows():
    """One row at a time, in an order that no variable holds, read as an array."""
    orders = (i for _ in range(9) for i in torch.randperm(64)[:3])

    def update(loss):
        return float(data.x[next(orders)].numpy().sum()) + float(data.x.sum())

    return update


update = {"made": lambda: float}.get(kind, globals().get(kind))()
step = 0
for _ in range(4):
    for part in torch.randperm(64).split(16):  # no variable holds this order either
        step += 1
        x, y = data.x[part], data.y[part]
        loss = F.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += update(loss.detach())
        pace(step)
finish(model, optimizer, total)
