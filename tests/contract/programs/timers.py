"""Timers of all kinds, and a SCORE that looks like one. It prints how far each is from now."""

import collections
import os
import time

import torch
from common import net


class Every:
    def __init__(self):
        self.due = None

    def wind(self):
        self.due = time.perf_counter() + 500


model = net()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
limit, every, stamps = time.monotonic() + 9000, Every(), collections.deque(maxlen=2)
timers, score = {"upload": time.monotonic()}, float(os.environ["SCORE"])
for step in range(6):
    model(torch.ones(4, 16)).sum().backward()
    optimizer.step()
    if step == 1:
        every.wind()
        stamps.append(time.monotonic())
        timers["upload"] += 3000
        mark, later = time.monotonic_ns(), limit - 2000
        score += 1
now = time.monotonic()
away = [round(each - now, -2) + 0 for each in (limit, every.due, stamps[0], timers["upload"], mark / 1e9, later)]
print("FINAL", *away, score)
