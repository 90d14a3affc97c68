"""A Trainer class with nested methods, callbacks, a dataclass and a DistributedSampler."""

import contextlib
import logging
from dataclasses import dataclass, field

import torch
from common import loss_of, make
from torch.utils.data import DataLoader, DistributedSampler

log = logging.getLogger("trainer")


@dataclass
class State:
    step: int = 0
    samples: int = 0
    marks: list = field(default_factory=list)


class Report:
    def __init__(self):
        self.calls = 0

    def __call__(self, trainer, loss):
        self.calls += 1
        if self.calls % 40 == 0:
            trainer.state.marks = [*trainer.state.marks[-3:], (trainer.epoch, loss.item())]
            print(trainer.state, trainer.rate)


class Trainer:
    def __init__(self):
        data = torch.rand(3000, 8)
        self.sampler = DistributedSampler(data, num_replicas=2, rank=1)
        self.loader = DataLoader(data, batch_size=2, sampler=self.sampler)
        self.model, self.optimizer = make()
        self.schedule = torch.optim.lr_scheduler.StepLR(self.optimizer, 2, 0.9)
        self.state, self.callbacks = State(), [Report()]

    @property
    def rate(self):
        return self.schedule.get_last_lr()

    @contextlib.contextmanager
    def training(self):
        self.model.train()
        yield
        self.model.eval()

    def fit(self):
        for self.epoch in range(1000):
            self.sampler.set_epoch(self.epoch)
            with self.training():
                self.run_epoch()
            self.schedule.step()

    def run_epoch(self):
        for i, x in enumerate(self.loader, 1):
            self.run_batch(x, is_last=i % 2 == 0)

    def run_batch(self, x, is_last):
        loss = loss_of(self.model(x), x)
        loss.backward()
        self.state.samples += len(x)
        if is_last:
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.state.step += 1
            for callback in self.callbacks:
                callback(self, loss)


Trainer().fit()
