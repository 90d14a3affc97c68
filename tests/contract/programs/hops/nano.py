"""A module-level `while True` with globals, accumulation, a prefetched batch and best-loss logic."""

import math
import time

import numpy as np
import torch
from common import loss_of, make

data = np.random.rand(50_000).astype("f4")
model, optimizer = make()
iter_num, best_val_loss, running = 0, 1e9, -1.0


def get_batch():
    ix = torch.randint(len(data) - 8, (4,))
    return torch.stack([torch.from_numpy(data[i : i + 8]) for i in ix])


@torch.no_grad()
def estimate_loss():
    model.eval()
    losses = torch.zeros(3)
    for k in range(3):
        x = get_batch()
        losses[k] = loss_of(model(x), x).item()
    model.train()
    return losses.mean()


X = get_batch()
t0 = time.time()
while True:
    lr = 0.02 * iter_num / 100 if iter_num < 100 else 0.01 * (1 + math.cos(iter_num / 30_000))
    for group in optimizer.param_groups:
        group["lr"] = lr
    if iter_num % 250 == 0:
        val = estimate_loss().item()
        if val < best_val_loss:
            best_val_loss = val
            checkpoint = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "iter_num": iter_num}
        print(iter_num, val, best_val_loss, checkpoint["iter_num"])
    for micro in range(2):
        loss = loss_of(model(X), X) / 2
        X = get_batch()
        loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    t1 = time.time()
    dt, t0 = t1 - t0, t1
    if iter_num % 10 == 0:
        running = 0.9 * running + 0.1 * loss.item()
        print(iter_num, running)
    iter_num += 1
