"""A program whose log reaches its bound. It reads many values in each step, and may save checkpoints."""

import os
import sys

import torch
from common import CLASSES, FEATURES, finish, net
from torch.nn import functional

from lmres.adapters.resume import journal

journal.FIRST_BYTES, journal.NEWEST_BYTES, journal.SYNC_EVERY_BYTES = 1500, 2400, 100


def main():
    torch.manual_seed(1)
    model = net(dropout=0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    x, y = torch.randn(32, FEATURES), torch.randint(CLASSES, (32,))
    first, total = 0, 0.0
    if os.path.exists("own.pt"):
        first, total, weights = torch.load("own.pt")
        model.load_state_dict(weights)
    for step in range(first, 34):
        losses = functional.cross_entropy(model(x), y, reduction="none")
        losses.mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        total += sum(each.item() for each in losses)
        if "--saves" in sys.argv and step == 26:
            torch.save((step + 1, total, model.state_dict()), "own.pt")
    finish(model, optimizer, total)


main()
