"""A thread prefetches the batches, and the program stops by its clock: ``prefetches_until_late.py STEPS [FOLDER]``.

A job has time for ``STEPS`` of the 8 steps. With a folder, it saves its weights there and loads them, but no position.
"""

import hashlib
import itertools
import logging
import os
import queue
import sys
import threading
import types

import torch

logging.ticks = [0]  # no snapshot has this
clock = types.ModuleType("clock")
clock.time = lambda: float(logging.ticks[0])


def produce(ready):
    for number in itertools.count():
        ready.put(torch.full((1, 4), float(number)))


def consume(ready):
    while True:
        yield ready.get()


ready = queue.Queue(3)
threading.Thread(target=produce, args=(ready,), daemon=True).start()
stream = consume(ready)
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
path = os.path.join(sys.argv[-1], "last.pt")
if sys.argv[2:] and os.path.exists(path):
    saved = torch.load(path)
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
deadline = float(os.environ.get("LIMIT", sys.argv[1]))
seen = []
for batch in itertools.islice(stream, 8):
    model(batch).square().mean().backward()
    optimizer.step()
    logging.ticks[0] += 1
    seen.append(int(batch[0, 0]))
    if clock.time() >= deadline:
        break
if sys.argv[2:]:
    torch.save([model.state_dict(), optimizer.state_dict()], path)
print("FINAL", seen, hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest()[:16])
