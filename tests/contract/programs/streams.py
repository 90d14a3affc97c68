"""Loaders whose batches cannot be computed from their indices alone: KIND WORKERS LENGTH [persistent] [stateful]
[named].

LENGTH is the number of batches in a pass. The last line on standard error counts the batches that were fetched.
"""

import multiprocessing
import os
import random
import sys

import numpy as np
import torch
import torch.nn.functional as F
from common import CLASSES, FEATURES, Rows, finish, net, pace
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

kind, workers, length, options = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4:]
STEPS, BATCH = int(os.environ.get("STEPS", "150")), 4
sys.fetches = multiprocessing.Value("q", 0)  # a variable of the program would get its captured value back


def collate(rows):
    with sys.fetches.get_lock():
        sys.fetches.value += 1
    x, y = torch.stack([row[0] for row in rows]), torch.tensor([int(row[1]) for row in rows])
    extra = int(y.sum()) % 3 if kind == "padded" else 0
    both = torch.cat([x, y[:, None], torch.ones(len(x), extra)], dim=1)  # a worker needs a millisecond for each tensor
    if "named" in options:
        return {"rows": both, "extra": extra, "names": list(map(str, y.tolist())), "hash": (1 << 100) + int(y.sum())}
    return {"rows": both, "extra": extra, "names": ["row"] * len(x)}


class Augmented(Rows):
    """Draws from all generators of its process, and now and then from its own."""

    def __init__(self):
        super().__init__(length * BATCH - 1)
        self.own = np.random.default_rng(5)

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        rare = float(self.own.random()) if index % 61 == 0 or length < 20 else 0.0
        return x + 0.01 * random.random() + 0.01 * float(np.random.rand()) + rare, y


class Aging(Augmented):
    """Its count changes no batch before the last steps."""

    given = 0

    def __getitem__(self, index):
        self.given += 1
        x, y = super().__getitem__(index)
        return x * (2 if self.given * workers > (STEPS - 5) * BATCH else 1), y


def row(number):
    made = np.random.default_rng(number)
    return torch.from_numpy(made.standard_normal(FEATURES).astype(np.float32)), int(made.integers(CLASSES))


def share():
    """Return the numbers of this worker's rows."""
    info = get_worker_info()
    return range(info.id if info else 0, length * BATCH, max(1, workers))


class Stateless(IterableDataset):
    def __iter__(self):
        return map(row, share())


class Stream(IterableDataset):
    """Its place is in its state. Its count of rows is not, nor are the generators of the process."""

    def __init__(self):
        self.at = self.passes = self.given = 0

    def __iter__(self):
        for number in share()[self.at :]:
            self.at, self.given = self.at + 1, self.given + 1
            x, y = row(number + 7919 * self.passes)
            yield x + (0.01 * torch.randn(FEATURES) if kind == "stream" else 0), y
        self.at, self.passes = 0, self.passes + 1

    def state_dict(self):
        return {"at": self.at, "passes": self.passes}

    def load_state_dict(self, state):
        self.at, self.passes = state["at"], state["passes"]


class Sticky(IterableDataset):
    """Begins each pass at the place that was loaded last."""

    def __init__(self):
        self.start = self.at = 0

    def __iter__(self):
        self.at = self.start
        for number in share()[self.start :]:
            self.at += 1
            yield row(number)

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.start = state["at"]


class Buffered(Stream):
    """Its state lacks its shuffle buffer."""

    def __iter__(self):
        buffer, order = [], random.Random(1)
        for item in super().__iter__():
            buffer.append(item)
            if len(buffer) > 20:
                yield buffer.pop(order.randrange(len(buffer)))
        yield from buffer


def of_hugging_face(*, is_shuffled=False):
    import datasets

    xs, ys = zip(*map(row, range(length * BATCH)), strict=True)
    table = datasets.Dataset.from_dict({"x": [x.tolist() for x in xs], "y": ys}).to_iterable_dataset(num_shards=2)
    return table.shuffle(seed=1, buffer_size=20) if is_shuffled else table


torch.manual_seed(1)
random.seed(2)
np.random.seed(3)
data = {
    "map": Augmented,
    "padded": Augmented,
    "aging": Aging,
    "stateless": Stateless,
    "stream": Stream,
    "sticky": Sticky,
    "buffered": Buffered,
    "hf": of_hugging_face,
    "hf_shuffled": lambda: of_hugging_face(is_shuffled=True),
}[kind]()
if "stateful" in options:
    from torchdata.stateful_dataloader import StatefulDataLoader as DataLoader
loader = DataLoader(
    data,
    batch_size=BATCH,
    shuffle=isinstance(data, Rows) or None,
    num_workers=workers,
    persistent_workers="persistent" in options,
    collate_fn=(lambda rows: collate([(torch.tensor(r["x"]), r["y"]) for r in rows])) if "hf" in kind else collate,
)


model = net()
optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
step, tokens = 0, 0
while step < STEPS:
    for batch in loader:
        if batch["extra"] == 2:
            continue
        optimizer.zero_grad()
        F.cross_entropy(model(batch["rows"][:, :FEATURES]), batch["rows"][:, FEATURES].long()).backward()
        optimizer.step()
        step += 1
        tokens += batch["rows"].numel() + batch["names"].count("1")
        pace(step)
        if step == STEPS:
            break
finish(model, optimizer, step, tokens)
print(f"fetched {sys.fetches.value}", file=sys.stderr)
