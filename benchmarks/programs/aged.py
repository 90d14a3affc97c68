"""A tiny model in an endless loop, for ``benchmarks.age``: over a ``range``, or over ``epochs`` of a shuffled loader,
also with ``workers``."""

import random
import sys

import torch
from aging import stepped
from torch.utils.data import DataLoader, Dataset

ROWS = 6000
"""With batches of two, steps 1,000 and 100,000 have the same place in their epochs."""


class Rows(Dataset[float]):
    def __len__(self) -> int:
        return ROWS

    def __getitem__(self, index: int) -> float:
        return index / ROWS + random.random()


def main() -> None:
    style = sys.argv[1]
    torch.manual_seed(0)
    random.seed(0)
    model = torch.nn.Linear(2, 2, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)

    def train(values: list[float]) -> None:
        x = torch.tensor([values])
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), x).backward()
        optimizer.step()

    if style == "range":
        for step in range(1, 1 << 40):
            train([random.random(), random.random()])
            stepped(step)
    loader = DataLoader(Rows(), batch_size=2, shuffle=True, num_workers=int(style == "workers"), collate_fn=list)
    step = 0
    for _epoch in range(1 << 40):
        for batch in loader:
            train(batch)
            step += 1
            stepped(step)


if __name__ == "__main__":
    main()
