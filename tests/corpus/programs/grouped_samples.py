"""A stream holds samples back to group them by their shape, as detectron2's does, and a log writer is created late.

A resume reruns the iteration that created the writer. That iteration fails on any sample that is not a real one.
"""

import csv
import itertools

import torch
from fault import DEVICE, after_step, result
from torch.utils.data import DataLoader, IterableDataset


class Boxes(IterableDataset):
    def __iter__(self):
        for number in itertools.count():
            yield {"is_wide": number % 7 == 0, "box": torch.tensor([0, 1 + number / 100])}


class Grouped(IterableDataset):
    def __init__(self, samples):
        self.samples = samples
        self.groups = [[], []]

    def __iter__(self):
        for sample in self.samples:
            group = self.groups[sample["is_wide"]]
            group.append(sample)
            if len(group) == 2:
                batch = group[:]
                group.clear()
                yield batch


torch.manual_seed(0)
model = torch.nn.Linear(1, 1).to(DEVICE)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
batches = iter(Grouped(DataLoader(Boxes(), None, num_workers=1)))
writer = None
with open("log.csv", "w") as log:
    for step in range(1, 41):
        widths = torch.stack([sample["box"].diff() for sample in next(batches)]).to(DEVICE)
        assert widths.min() > 0, "a box has no width"
        optimizer.zero_grad()
        model(widths.log()).pow(2).mean().backward()
        optimizer.step()
        if step == 11:
            writer = csv.DictWriter(log, ["step"])
        if writer:
            writer.writerow({"step": step})
        after_step(step)
result(model, step)
