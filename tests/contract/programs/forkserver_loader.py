"""Loader workers that come from a fork server, which is the default from Python 3.14 on: KIND [persistent]."""

import random
import sys

import torch
from common import finish
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset


class Augmented(Dataset):
    def __len__(self):
        return 400

    def __getitem__(self, index):
        return torch.randn(8) + random.random() + index / 400


class Stream(IterableDataset):
    def __iter__(self):
        for index in range(200):
            yield torch.randn(8) + index / 200


def main():
    torch.multiprocessing.set_start_method("forkserver", force=True)
    torch.multiprocessing.set_forkserver_preload(["torch"])
    torch.manual_seed(1)
    data = {"map": Augmented, "stream": Stream}[sys.argv[1]]()
    loader = DataLoader(data, batch_size=4, num_workers=2, persistent_workers="persistent" in sys.argv)
    model = nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
    step = 0
    for _ in range(2):
        for x in loader:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            step += 1
    finish(model, optimizer, step)


if __name__ == "__main__":
    main()
