"""Epochs, enumerate(tqdm(loader)), meters, a history, a plateau schedule and early stopping."""

from collections import defaultdict, deque

import torch
from common import loss_of, make
from torch.utils.data import DataLoader, TensorDataset

try:
    from tqdm import tqdm
except ImportError:  # only the environment of the frameworks has it
    tqdm = iter


class Meter:
    def __init__(self):
        self.total, self.count, self.window = 0.0, 0, deque(maxlen=20)

    def add(self, value, n):
        self.total, self.count = self.total + value * n, self.count + n
        self.window.append(value)


def train(loader, model, optimizer, history):
    meter = Meter()
    model.train()
    for i, (x,) in enumerate(tqdm(loader)):
        loss = loss_of(model(x), x)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        meter.add(loss.item(), len(x))
        history["loss"].append(meter.window[-1])
        if i % 50 == 0:
            print(i, meter.total / meter.count, sum(meter.window))
    return meter.total / meter.count


def main():
    loader = DataLoader(TensorDataset(torch.rand(403, 8)), batch_size=4, shuffle=True)
    checks = DataLoader(TensorDataset(torch.rand(16, 8)), batch_size=8)
    model, optimizer = make()
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.9, patience=2)
    history, best, bad = defaultdict(list), float("inf"), 0
    for epoch in range(1000):
        mean = train(loader, model, optimizer, history)
        model.eval()
        with torch.no_grad():
            val = sum(loss_of(model(x), x).item() for (x,) in checks)
        plateau.step(val)
        history["epochs"].append({"epoch": epoch, "train": mean, "val": val})
        if val < best:
            best, bad = val, 0
        else:
            bad += 1
            if bad > 500:
                break
        print(epoch, best, bad, sum(history["loss"]), history["epochs"])


main()
