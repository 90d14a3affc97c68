"""Loops with something that no resume can restore, selected by name. lmres must say so at the first snapshot."""

import functools
import hashlib
import random
import sys
import tarfile
import threading

import torch
from common import finish
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

kind = sys.argv[1]


class Counting(nn.Linear):
    """Its extra state is an object instead of plain values."""

    def get_extra_state(self):
        return random.Random(1) if kind == "extra_state" else None

    def set_extra_state(self, state):
        pass


class Shards(IterableDataset):
    """Reads through an object that lmres cannot inspect, and shuffles with torch's global generator."""

    def __iter__(self):
        reader, buffer = hashlib.sha256(), []
        while True:
            reader.update(b"next")
            buffer.append(torch.tensor(list(reader.digest()[:8])) / 255)
            if len(buffer) > 20:
                yield buffer.pop(int(torch.randint(len(buffer), ())))


def from_thread():
    """The thread hands over one batch at a time, through a list."""
    ready, wanted, box = threading.Semaphore(0), threading.Semaphore(0), []
    iterator = iter(DataLoader(TensorDataset(torch.randn(400, 8)), batch_size=4))

    def fetch():
        while wanted.acquire():
            box.append(next(iterator)[0])
            ready.release()

    def get():
        wanted.release()
        ready.acquire()
        return box.pop()

    threading.Thread(target=fetch, daemon=True).start()
    return get


torch.manual_seed(1)
model = nn.Sequential(Counting(8, 8), nn.Dropout(0.1), nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
archive = tarfile.open("samples.tar.xz", "w:xz") if kind == "archive" else None
next_batch = functools.partial(torch.randn, 4, 8)
if kind == "thread":
    next_batch = from_thread()
elif kind in ("stream", "generator"):
    source = iter(DataLoader(Shards(), batch_size=4) if kind == "stream" else Shards())
    next_batch = functools.partial(next, source)


def train(step):
    optimizer.zero_grad()
    model(next_batch()).square().mean().backward()
    optimizer.step()
    if archive is not None:
        archive.addfile(tarfile.TarInfo(f"step{step}"))


if kind == "map":
    list(map(train, range(30)))
else:
    for step in range(30):
        train(step)
finish(model, optimizer, 30)
