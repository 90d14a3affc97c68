"""``library_data.py KIND``: one way in which public trainers hold their data or count their steps."""

import abc
import itertools
import queue
import sys
from pathlib import Path

import numpy as np
import torch
from fault import after_step, result
from torch.utils.data import DataLoader

kind = sys.argv[1]
torch.manual_seed(0)


class Sentence:
    def __init__(self):
        self.tokens = torch.randn(8).tolist()


class Batch:
    def __init__(self, items):
        self.items = items

    def __iter__(self):
        return iter(self.items)


DynamicBatch = abc.ABCMeta("DynamicBatch", (Batch,), {})  # its module is ``abc``


def windows():
    """Yield batches for ever, as a forecaster does, at positions that times of pandas hold."""
    period, stamp = pd.Period("2020-01-01", "D"), pd.Timestamp("2020-03-01", tz="Europe/Berlin")
    while True:
        for _, column in columns:
            gap = pd.Timedelta(hours=int(torch.randint(99, ())))
            yield [sentences[period.day], sentences[stamp.hour], sentences[column[0]]]
            period, stamp = period + 1, stamp + gap


class PoissonSampler:
    """It draws each batch from the global generator, which the training uses too."""

    def __len__(self):
        return 12

    def __iter__(self):
        for _ in range(12):
            yield [0, *(torch.rand(72) < 0.1).nonzero().flatten().tolist()]


class Tagged(torch.Tensor):
    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        return super().__torch_function__(function, types, args, kwargs)


class Trainer:
    def __init__(self):
        self.step = 0
        self.phase = 0
        self.position = np.zeros(2)
        self.events = queue.Queue()
        self.outputs = []

    def before_batch(self):
        # After every other step, the phase is what it was at the first forward. At the end of an epoch it is reset.
        self.phase = 1 - self.phase
        self.position = (self.position[0] + 1, self.position[1] - 1)
        self.events.put("batch")
        while not self.events.empty():
            self.events.get()

    def fit(self, log):
        for _ in range(4):
            self.phase = 0
            for batch in make_loader():
                self.before_batch()
                x = torch.tensor([sentence.tokens for sentence in batch])
                loss = (model(x) - x.flip(1)).pow(2).mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                self.step += 1
                self.outputs.append(loss.detach().as_subclass(Tagged))
                self.outputs[-1].meta = {"phase": self.phase}
                print(self.step, file=log, flush=True)
                after_step(self.step)


def make_loader():
    if kind == "objects":
        return DataLoader(sentences, 6, shuffle=True, collate_fn=DynamicBatch)
    if kind == "times":
        return itertools.islice(stream, 12)
    workers = 2 if kind == "poisson_workers" else 0
    return DataLoader(sentences, batch_sampler=PoissonSampler(), collate_fn=list, num_workers=workers)


sentences = [Sentence() for _ in range(72)]
if kind == "times":
    import pandas as pd

    columns = {number: pd.Series([number]) for number in range(7)}.items()
    stream = windows()
model = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
trainer = Trainer()
Path("log.txt").touch()
with open("log.txt", "w") as file:
    trainer.fit(file)
result(model, trainer.step, trainer.position[0], "".join(str(each.meta["phase"]) for each in trainer.outputs))
