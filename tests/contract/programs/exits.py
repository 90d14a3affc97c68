"""The ways in which a loop ends: ``exits.py SHAPE STEPS [SEED OF THE DATA]``. An epoch has 3 steps."""

import contextlib
import itertools
import sys

import torch
from common import finish, net
from torch.utils.data import DataLoader, TensorDataset

STEPS, SEED = int(sys.argv[2]), int((*sys.argv, 0)[3])
torch.manual_seed(SEED)
rows, labels = torch.randn(12, 16), torch.randint(4, (12,))
loader = DataLoader(TensorDataset(rows, labels), batch_size=4)
torch.manual_seed(1)
model = net()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
made = 0


def train(batch=(rows, labels)):
    global made
    loss = torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    made += 1
    print("step", made)
    return loss.detach()


def counted():
    for step in range(STEPS):
        loss = train()
    return step, loss


def last_statement():
    for _ in range(STEPS // 3):
        for batch in loader:
            train(batch)


def progress(items):
    yield from items


def bar():
    for step in progress(range(STEPS)):
        train()
    return step


def zipped():
    for _, batch in zip(range(STEPS), itertools.cycle(loader), strict=False):
        train(batch)


def condition():
    with contextlib.nullcontext():
        while made < STEPS:
            train()


def breaks():
    while True:
        loss = train()
        if made >= STEPS:
            kept = loss
            break
    return kept


def one_line():
    for _ in itertools.count():
        train()
        if made >= STEPS: break  # noqa: E701  # fmt: skip


def breaks_first():
    for step in itertools.count():
        if step >= STEPS:
            break
        train()


def returns():
    while True:
        for batch in loader:
            loss = train(batch)
            if made >= STEPS:
                return loss


def breaks_twice():
    for _ in range(1000):
        for batch in loader:
            train(batch)
            if made >= STEPS:
                break
        if made >= STEPS:
            break


def one_pass():
    for number, batch in enumerate(loader):
        train(batch)
    return number


def runs_out():
    batches = iter(loader)
    while True:
        try:
            batch = next(batches)
        except StopIteration:
            break
        train(batch)


finish(model, optimizer, globals()[sys.argv[1]](), made)
