"""A new model, optimizer and schedule for each fold. The program checks that the old ones are freed."""

import gc
import weakref

import torch
import torch.nn.functional as F
from common import Rows, finish, net, pace


def train(fold, data):
    torch.manual_seed(fold)
    model = net(width=16 + 8 * fold)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for step in range(1, 6):
        rows = [i for i in range(len(data)) if i % 4 != fold]
        loss = F.cross_entropy(model(data.x[rows]), data.y[rows])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        pace(5 * fold + step)
    old.append(weakref.ref(model[0].weight))
    return model, optimizer, loss.item()


old, losses = [], []
data = Rows()
for fold in range(4):
    model, optimizer, loss = train(fold, data)
    losses.append(loss)
    gc.collect()
    print("left:", [i for i, found in enumerate(old) if found() is not None], flush=True)
finish(model, optimizer, losses)
