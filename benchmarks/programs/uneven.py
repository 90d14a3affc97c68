"""A healthy DDP training that gives a detector many reasons for a false alarm. It sleeps in place of a GPU's work.

- Each rank's step time varies independently, as with sequences of different lengths. Rarely, a batch is seconds late.
- After each epoch, all ranks evaluate, and rank 0 saves a checkpoint and uploads it while the other ranks wait.
- In turns, rank 0's upload or an additional evaluation on rank 0 takes longer than the shortest hang timeout.

Rank 0 prints ``step N PID TIME``. The only argument is the path of the checkpoint.
"""

import itertools
import os
import random
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, default_collate

MEDIAN_STEP_S = 0.3
STEP_SIGMA = 0.4
LATE_BATCH_PROBABILITY = 0.005
LATE_BATCH_S = 4.0
STEPS_PER_EPOCH = 250
BATCH_SIZE = 16
SHORT_PAUSE_S = 5.0
LONG_PAUSE_S = 80.0
LONG_PAUSE_EPOCHS = 4
EVALUATION_BATCH_S = 0.25


def collate(rows: list[tuple[torch.Tensor, ...]]) -> object:
    if random.random() < LATE_BATCH_PROBABILITY:
        time.sleep(LATE_BATCH_S)
    return default_collate(rows)


def evaluate(model: nn.Module, data: TensorDataset, seconds: float) -> torch.Tensor:
    losses = []
    model.eval()
    with torch.no_grad():
        for inputs, labels in itertools.islice(DataLoader(data, BATCH_SIZE), round(seconds / EVALUATION_BATCH_S)):
            losses.append(nn.functional.cross_entropy(model(inputs), labels))
            time.sleep(EVALUATION_BATCH_S)
    model.train()
    return torch.stack(losses).mean()


def upload(seconds: float) -> None:
    time.sleep(seconds)


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(1)
    random.seed(rank)
    features = torch.randn(STEPS_PER_EPOCH * BATCH_SIZE * dist.get_world_size(), 32)
    data = TensorDataset(features, features[:, :4].argmax(1))
    sampler = DistributedSampler(data)
    loader = DataLoader(data, BATCH_SIZE, sampler=sampler, collate_fn=collate)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 4)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

    step = 0
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        for inputs, labels in loader:
            loss = nn.functional.cross_entropy(model(inputs), labels)
            time.sleep(MEDIAN_STEP_S * random.lognormvariate(0, STEP_SIGMA))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            if rank == 0:
                print("step", step, os.getpid(), time.time(), flush=True)

        dist.all_reduce(evaluate(model.module, data, SHORT_PAUSE_S))
        if rank == 0:
            if epoch % LONG_PAUSE_EPOCHS == 2:
                evaluate(model.module, data, LONG_PAUSE_S)
            torch.save({"model": model.module.state_dict(), "optimizer": optimizer.state_dict()}, sys.argv[1])
            upload(LONG_PAUSE_S if epoch % LONG_PAUSE_EPOCHS == 0 else SHORT_PAUSE_S)
        dist.barrier()


if __name__ == "__main__":
    main()
