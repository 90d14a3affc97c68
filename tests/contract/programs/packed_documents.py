"""Trains on documents from a reader that cannot be captured. The dataset's state_dict has only the next document.

Arguments: the loader (local, workers or stateful), and what the dataset holds back:

- nothing: the state is complete.
- next: the document that did not fit into the last row.
- late: a document for five rows, at some times only.
- noisy: nothing, but each process adds other noise to the rows.

The file ``first`` in the working directory has the first document that still exists.
"""

import csv
import hashlib
import random
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset

KIND, HELD = sys.argv[1:]
WIDTH = 8


class Packed(IterableDataset):
    def __init__(self):
        self.document = 0

    def state_dict(self):
        return {"document": self.document}

    def load_state_dict(self, state):
        self.document = state["document"]

    def __iter__(self):
        if Path("first").exists():
            self.document = max(self.document, int(Path("first").read_text()))
        if not self.document:
            print("reads from the start", file=sys.stderr, flush=True)
        reader = csv.reader(map(str, range(self.document, 10_000)))
        row, postponed = [], []
        for (text,) in reader:
            number = int(text)
            self.document = number + 1
            tokens = [number + 1] * (2 + number % 3 if HELD == "next" else WIDTH)
            if HELD == "late" and number % 12 == 0:
                postponed = tokens
                continue
            if HELD == "late" and number % 12 == 6 and postponed:
                tokens[WIDTH // 2 :], postponed = postponed[WIDTH // 2 :], []
            if len(row) + len(tokens) > WIDTH:
                yield torch.tensor(row + [0] * (WIDTH - len(row))).float()
                row = []
            row += tokens
            if HELD != "next":
                noise = random.SystemRandom().random() / 2 if HELD == "noisy" else 0
                yield torch.tensor(row) + float(noise)
                row = []


torch.manual_seed(0)
if KIND == "stateful":
    from torchdata.stateful_dataloader import StatefulDataLoader

    loader = StatefulDataLoader(Packed(), batch_size=1, num_workers=1)
else:
    loader = DataLoader(Packed(), batch_size=1, num_workers=1 if KIND == "workers" else 0)
model = torch.nn.Linear(WIDTH, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
seen = []
for step, rows in enumerate(loader, 1):
    model(rows.sin()).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    seen += rows.long().unique().tolist()
    if step == 80:
        break
print("FINAL", hashlib.sha256(repr(seen).encode()).hexdigest()[:16])
