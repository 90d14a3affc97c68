"""``validation_queue.py KIND [random] [first]``: a producer prefetches the batches that only the validation reads.

``thread``: it keeps its counter and its generator in the object that has the queue. ``process``: two queues, as in
nnU-Net, between which a thread moves the batches. ``generator``: the validation reads a process's queue through a
generator. With ``random`` the producer has no seed, and the figures are left out of the result. With ``first`` each
epoch begins with the validation. ``results`` is no such source: a thread puts the losses into a queue, which the
program reads at its end.
"""

import itertools
import multiprocessing
import os
import queue
import sys
import threading

import numpy as np
import torch
from fault import DEVICE, after_step, result

kind = sys.argv[1]
SEED = None if "random" in sys.argv else 0


def produce(batches):
    threading.Thread(target=lambda: (multiprocessing.parent_process().join(), os._exit(0)), daemon=True).start()
    generator = np.random.default_rng(SEED)
    while True:
        batches.put({"data": generator.random((4, 8), dtype="f")})


def start_process():
    batches = multiprocessing.Queue(2)
    multiprocessing.Process(target=produce, args=(batches,), daemon=True).start()
    return batches


def from_queue(batches):
    while True:
        yield batches.get()


class Feeder:
    def __init__(self):
        self.ready = queue.Queue(3)
        self.generator = np.random.default_rng(SEED)
        self.made = 0
        self.delivered = 0
        self.upstream = start_process() if kind == "process" else None
        threading.Thread(target=self.fill, daemon=True).start()

    def fill(self):
        while True:
            self.made += 1
            own = {"data": self.generator.random((4, 8), dtype="f") + self.made}
            self.ready.put(self.upstream.get() if self.upstream else own)

    def __next__(self):
        self.delivered += 1
        return self.ready.get()


@torch.no_grad()
def validate():
    batches = (torch.from_numpy(next(validation)["data"]).to(DEVICE) for _ in range(6))
    figures.append(round(sum(model(batch).mean().item() for batch in batches), 3))


torch.manual_seed(0)
model = torch.nn.Linear(8, 8).to(DEVICE)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
validation = from_queue(start_process()) if kind == "generator" else Feeder()
next(validation)
figures = []
losses = queue.Queue()
steps = itertools.count(1)
for _epoch in range(5):
    if "first" in sys.argv:
        validate()
    for _ in range(8):
        optimizer.zero_grad()
        loss = (model(torch.randn(4, 8).to(DEVICE)) - 1).pow(2).mean()
        loss.backward()
        optimizer.step()
        after_step(next(steps))
    if "first" not in sys.argv:
        validate()
    if kind == "results":
        reporter = threading.Thread(target=losses.put, args=(("loss", loss.item()),))
        reporter.start()
        reporter.join()
result(model, len(figures) if SEED is None else figures, losses.qsize(), getattr(validation, "delivered", ""))
