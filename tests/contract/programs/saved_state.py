"""Keeps state that is hard to see, and saves it after each of three epochs of four steps.

The arguments select the state: package, framework, table, buffer, and what changes only at the end of an epoch: level,
weights. With "forgets", the checkpoint lacks the optimizer and the random generator. "unsaved" makes none,
and "pickled" writes it with ``pickle.dump``.
"""

import collections
import os
import pickle
import sys

sys.path.append(os.path.join(os.path.dirname(__file__), "site-packages"))

import big_framework
import curriculum
import numpy as np
import torch
from common import FEATURES, finish, net, pace

kinds = sys.argv[1:]
torch.manual_seed(0)
model = net()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
table = np.zeros(5_000_000 if "table" in kinds else 0, dtype="float32")
buffer = collections.deque(((number, 0.0) for number in range(70_000 * ("buffer" in kinds))), maxlen=100_000)
weights, factor = np.ones(100), 2.5
first_epoch = step = 0
if os.path.exists("own.pt"):
    if "pickled" in kinds:
        with open("own.pt", "rb") as file:
            saved = pickle.load(file)
    else:
        saved = torch.load("own.pt", weights_only=False)
    model.load_state_dict(saved["model"])
    if "forgets" not in kinds:
        optimizer.load_state_dict(saved["optimizer"])
        torch.set_rng_state(saved["rng"])
    curriculum.load_state_dict(saved["curriculum"])
    big_framework.load_state_dict(saved["framework"])
    table, buffer, weights, factor, first_epoch, step = saved["rest"]


def scale():
    own = float(table.sum()) + sum(loss for _, loss in buffer) + float(weights.sum()) + factor
    return curriculum.difficulty() + (own + sum(big_framework.state_dict())) / 100


for epoch in range(first_epoch, 3):
    for _ in range(4):
        loss = model(torch.randn(8, FEATURES) * scale()).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        if "package" in kinds:
            curriculum.report(loss.item())
        if "framework" in kinds:
            big_framework.report(loss.item())
        if "table" in kinds:
            table[step * 7919] = loss.item()
        if "buffer" in kinds:
            buffer.append((step, loss.item()))
        pace(step)
    factor *= 0.9 if epoch else 1.0
    if "level" in kinds:
        curriculum.promote()
    if "weights" in kinds:
        weights[:] += 1
    if "unsaved" not in kinds:
        checkpoint = {
            "model": model.state_dict(),
            "optimizer": optimizer.state_dict(),
            "rng": torch.get_rng_state(),
            "curriculum": curriculum.state_dict(),
            "framework": big_framework.state_dict(),
            "rest": (table, buffer, weights, factor, epoch + 1, step),
        }
        if "pickled" in kinds:
            with open("own.pt", "wb") as file:
                pickle.dump(checkpoint, file)
        else:
            torch.save(checkpoint, "own.pt")
finish(model, optimizer, scale())
