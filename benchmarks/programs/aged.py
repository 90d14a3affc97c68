"""A tiny model in one of four styles of loop (``benchmarks.age``). It waits a few steps after each age.

There it prints ``step NUMBER PID TIME SECONDS DIGEST``: the processor time since its loop began, with that of its
loader workers, and a hash of its weights.
"""

import hashlib
import itertools
import os
import random
import resource
import sys
import threading
import time
from pathlib import Path

import psutil
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

STYLE, FOLDER, *STOPS = sys.argv[1:]


class Rows(Dataset):
    def __len__(self):
        return 6000

    def __getitem__(self, index):
        return index / 6000 + random.random()


class Stream(IterableDataset):
    """Endless, with a shuffle buffer, and without ``state_dict``."""

    def __iter__(self):
        chance, buffer = random.Random(1), []
        for index in itertools.count():
            buffer.append(index % 977 / 977)
            if len(buffer) > 100:
                yield buffer.pop(chance.randrange(100))


def processor_time():
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    living = sum(sum(child.cpu_times()[:2]) for child in psutil.Process().children())
    return time.process_time() + ended.ru_utime + ended.ru_stime + living


def train(values):
    global step
    x = torch.tensor([values])
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(x), x).backward()
    optimizer.step()
    step += 1
    if str(step) in STOPS and not Path(FOLDER, str(step)).exists():
        digest = hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest()
        print("step", step, os.getpid(), time.time(), processor_time() - began, digest, flush=True)
        while not Path(FOLDER, str(step)).exists():
            threading.Event().wait(0.05)


torch.manual_seed(0)
random.seed(0)
model = torch.nn.Linear(2, 2, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)
data = Stream() if STYLE == "stream" else Rows()
loader = DataLoader(data, batch_size=2, shuffle=STYLE != "stream", num_workers=int(STYLE == "workers"), collate_fn=list)
step, began = 0, time.process_time()
if STYLE == "range":
    for _ in range(1 << 40):
        train([random.random(), random.random()])
for _epoch in range(1 << 40):
    for batch in loader:
        train(batch)
