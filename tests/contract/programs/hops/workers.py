"""Two loader workers that augment with three global generators and one of the dataset."""

import random
import sys

import numpy as np
import torch
from common import loss_of, make
from torch.utils.data import DataLoader, Dataset

PERSISTENT = "--persistent" in sys.argv


class Noisy(Dataset):
    def __init__(self):
        self.rows, self.rng = torch.rand(600, 8), random.Random(3)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, i):
        return self.rows[i] + 0.01 * (torch.rand(8) + random.random() + np.random.rand() + self.rng.random())


loader = DataLoader(
    Noisy(), batch_size=2, shuffle=True, num_workers=2, persistent_workers=PERSISTENT, collate_fn=np.stack
)
model, optimizer = make()
for epoch in range(1000):
    total = 0.0
    for x in loader:
        x = torch.from_numpy(x)
        loss = loss_of(model(x), x)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.item()
    print(epoch, total)
