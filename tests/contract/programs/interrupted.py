"""A signal arrives while the program's state is collected, and its handler raises, as when a job is preempted."""

import signal

import torch
import torch.nn.functional as F
from common import Rows, finish, net, pace


class Preempted(Exception):
    pass


def preempt(number, frame):
    raise Preempted


class Schedule(torch.optim.lr_scheduler.ExponentialLR):
    def state_dict(self):
        if step == 4:
            signal.raise_signal(signal.SIGUSR2)
        return super().state_dict()


signal.signal(signal.SIGUSR2, preempt)
torch.manual_seed(1)
data, model = Rows(), net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = Schedule(optimizer, 0.9)
steps = iter(range(1, 11))
for _ in range(2):
    try:
        for step in steps:
            rows = [(step * 5 + i) % len(data) for i in range(8)]
            loss = F.cross_entropy(model(data.x[rows]), data.y[rows])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()
            pace(step)
    except Preempted:
        print("preempted", flush=True)
finish(model, optimizer, step)
