"""An installed trainer keeps a count and a list of records, which must agree. A resume reruns step 17."""

import os
import sys

import torch
from fault import after_step, result

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "site-packages"))
import tally


def lowest():
    class Lowest:
        value = float("inf")

    return Lowest()


torch.manual_seed(0)
data = torch.randn(4, 12, 4, 8)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
step, best = 0, None
for batches in data:
    losses = tally.Tally()
    for x in batches:
        loss = (model(x) - x.flip(1)).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        losses.add(loss.item())
        if step == 17:
            best = lowest()
        if best is not None:
            best.value = min(best.value, loss.item())
        after_step(step)
result(model, step, best and f"{best.value:.6f}")
