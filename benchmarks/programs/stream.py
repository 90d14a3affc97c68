"""A DDP loop over a stream with a state, whose batch takes 4 ms of processor time. After ``PLAIN_STEPS`` it trains
slowly, and leaves the processor to others."""

import os
import time
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset

FEATURES, CLASSES, BATCH = 64, 10, 32
BATCH_S = 0.004


class Stream(IterableDataset[tuple[torch.Tensor, torch.Tensor]]):
    at = 0

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        while True:
            end_s = time.thread_time() + BATCH_S
            self.at += 1
            made = torch.Generator().manual_seed(self.at * dist.get_world_size() + dist.get_rank())
            batch = torch.randn(BATCH, FEATURES, generator=made), torch.randint(CLASSES, (BATCH,), generator=made)
            while time.thread_time() < end_s:
                pass
            yield batch

    def state_dict(self) -> dict[str, int]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.at = state["at"]


def main() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    layers = nn.Sequential(nn.Linear(FEATURES, 128), nn.ReLU(), nn.Linear(128, CLASSES))
    model = nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    total, fast_steps = 0.0, int(os.environ["PLAIN_STEPS"])
    for step, (x, y) in enumerate(DataLoader(Stream(), batch_size=None), 1):
        loss = functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        total += loss.item()
        if step % 100 == 0:
            print("step", step, os.getpid(), time.time(), total / step, flush=True)
        if step > fast_steps:
            time.sleep(0.1)


if __name__ == "__main__":
    main()
