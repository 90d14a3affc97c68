"""Ways to make ten steps, selected by name. Only ``plain`` can be sought and restored completely."""

import hashlib
import sys

import torch
import torch.nn.functional as F
from common import Rows, finish, net

kind = sys.argv[1]
torch.manual_seed(1)
data, model = Rows(), net()
optimizer = torch.optim.Adam(model.parameters(), lr=1e-2)
seen = hashlib.sha256()
step = 0


def train(_=None):
    global step
    rows = torch.randint(len(data), (8,))
    F.cross_entropy(model(data.x[rows]), data.y[rows]).backward()
    optimizer.step()
    optimizer.zero_grad()
    step += 1
    if kind == "opaque":
        seen.update(rows.numpy().tobytes())
    return step == 10


def recurse():
    if not train():
        recurse()


if kind == "no_source":
    exec("def rounds():\n    while step < 10:\n        train()")
    globals()["rounds"]()
elif kind == "for_without_source":
    exec("def rounds():\n    for _ in range(10):\n        train()")
    globals()["rounds"]()
elif kind == "map":
    any(map(train, range(10)))
elif kind == "recursion":
    recurse()
else:
    while step < 10:
        train()
finish(model, optimizer, step)
