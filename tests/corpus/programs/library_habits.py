"""``library_habits.py KIND``: one way in which public trainers keep their state or load their data."""

import csv
import random
import sys
from pathlib import Path

import torch
from fault import after_step, digest, result
from torch.utils.data import DataLoader, IterableDataset

kind = sys.argv[1]
torch.manual_seed(0)
rows = torch.randn(48, 8)


class Progress:
    __slots__ = ["losses", "step", "step", "writer"]  # a slot is declared twice


class Loss(torch.Tensor):
    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        return super().__torch_function__(function, types, args, kwargs)


class IndexLoader(DataLoader):
    """It iterates over indices, and shows the rows as its dataset at all other times."""

    is_starting = True

    def __iter__(self):
        self.is_starting = True
        iterator = super().__iter__()
        self.is_starting = False
        return iterator

    def __getattribute__(self, name):
        return rows if name == "dataset" and not self.is_starting else super().__getattribute__(name)


class SelfLoadingStream(IterableDataset):
    """In its worker, it saves its position and begins at the newest saved one. Its reader cannot be restored."""

    def __iter__(self):
        position = max((int(path.stem) for path in Path().glob("*.pt")), default=0)
        for (number,) in csv.reader(map(str, range(position, 48))):
            if int(number) % 10 == 0:
                torch.save(int(number), f"{number}.pt")
            yield rows[random.Random(int(number)).sample(range(48), 4)]


def collect():
    """Act with the model until a buffer is full, as an agent does before each update."""
    buffer = []
    while len(buffer) < 48:
        with torch.no_grad():
            buffer.append(model(torch.randn(8)))
    return torch.stack(buffer).view(12, 4, 8)


model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
progress = Progress()
progress.step, progress.losses, progress.writer = 0, [], None
if kind == "stream":
    loader = DataLoader(SelfLoadingStream(), batch_size=None, num_workers=1)
else:
    loader = IndexLoader(list(range(48)), 4, shuffle=True, collate_fn=lambda indices: rows[indices])
with open("log.csv", "w") as log:
    for _ in range(1 if kind == "stream" else 4):
        batches = collect() if kind == "rollout" else loader
        for x in batches:
            loss = (model(x) - x.flip(1)).pow(2).mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            progress.step += 1
            progress.losses.append(loss.detach().as_subclass(Loss))
            if progress.step % 10 == 0:
                if progress.writer is None:
                    progress.writer = csv.DictWriter(log, ["name"])
                    progress.writer.writeheader()
                progress.writer.writerow({"name": f"step {progress.step}"})
            after_step(progress.step)
result(model, progress.step, digest(progress.losses), {type(each).__name__ for each in progress.losses})
