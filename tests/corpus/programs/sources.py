"""``sources.py KIND [saves]``: a loop whose data cannot be set to a place.

``reader``: a generator keeps the reader of its present shard, and the loop fetches ahead. ``process``: a generator
takes from the queue of another process. ``queue``: the loop itself takes from that of a thread. ``future``: an
executor fetches the next batch. ``epochs``: each epoch takes a part of one stream. ``sampler``: torchdata's
distributed sampler. ``loader``: the reader in a loader's worker. With ``saves`` the program continues from a checkpoint
of its own, at its place in the data. With ``clock`` each reader has other data.
"""

import itertools
import json
import multiprocessing
import os
import queue
import sys
import threading
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from io import BytesIO

import torch
from fault import DEVICE, after_step, result

kind = sys.argv[1]
torch.manual_seed(0)
model = torch.nn.Linear(8, 8).to(DEVICE)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
step = 0
if os.path.exists("last.pt"):
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    step = saved["step"]


def rows(place):
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(place)).tolist()


def produce(batches, first):
    if kind == "process":  # it ends with a parent that is killed
        threading.Thread(target=lambda: (multiprocessing.parent_process().join(), os._exit(0)), daemon=True).start()
    for place in itertools.count(first):
        batches.put(rows(place))


def from_queue(batches):
    while True:
        yield batches.get()


def from_shards(*_):
    for shard in itertools.count(time.time_ns() % 10**9 * ("clock" in sys.argv)):
        with zipfile.ZipFile(packed := BytesIO(), "w") as writer:
            for group in range(12):
                writer.writestr(str(group), json.dumps(rows(12 * shard + group)))
        reader = zipfile.ZipFile(packed)
        for group in range(12):
            yield json.loads(reader.read(str(group)))


def train(batch):
    global step
    x = torch.as_tensor(batch).to(DEVICE)
    optimizer.zero_grad()
    (model(x) - x.flip(1)).pow(2).mean().backward()
    optimizer.step()
    step += 1
    if "saves" in sys.argv and step % 20 == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "last.pt")
    after_step(step)


if kind in ("process", "queue"):
    waiting = multiprocessing.Queue(4) if kind == "process" else queue.Queue(4)
    starts = multiprocessing.Process if kind == "process" else threading.Thread
    starts(target=produce, args=(waiting, step), daemon=True).start()
    stream = from_queue(waiting) if kind == "process" else None
    while step < 48:
        train(next(stream) if stream else waiting.get())
elif kind == "reader":
    batch = next(stream := from_shards())
    while step < 48:
        present, batch = batch, next(stream)
        train(present)
elif kind == "future":
    future = (pool := ThreadPoolExecutor(1)).submit(rows, 0)
    while step < 48:
        batch, future = future.result(), pool.submit(rows, step + 1)
        train(batch)
elif kind == "loader":
    shards = type("Shards", (torch.utils.data.IterableDataset,), {"__iter__": from_shards})()
    for batch in itertools.islice(
        torch.utils.data.DataLoader(shards, None, num_workers=1, collate_fn=torch.tensor), 48
    ):
        train(batch)
elif kind == "epochs":
    stream = from_shards()
    for _epoch in range(4):
        for batch in itertools.islice(stream, 10):
            train(batch)
else:
    from torchdata.stateful_dataloader import StatefulDataLoader
    from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

    data = list(torch.randn(64, 8))
    sampler = StatefulDistributedSampler(data, num_replicas=1, rank=0)
    loader = StatefulDataLoader(data, batch_size=4, sampler=sampler, drop_last=True)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for batch in loader:
            train(batch)
result(model, step)
