"""A thread fetches ahead."""

import queue
import threading

import torch
from common import loss_of, make

model, optimizer = make()
batches = queue.Queue(2)


def fetch(rng):
    while True:
        batches.put(torch.rand(4, 8, generator=rng))


threading.Thread(target=fetch, args=[torch.Generator()], daemon=True).start()
for step in range(300_000):
    x = batches.get()
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
