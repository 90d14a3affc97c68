"""A minimal plain PyTorch training script for the ``lmres doctor`` trials. Its argument is the policy's mode."""

import sys
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

STEPS = 100
"""Step limit, so that the run ends by itself if the doctor is killed. A trial normally stops it much earlier."""


def main(mode: str) -> None:
    model: torch.nn.Module = torch.nn.Linear(8, 8)
    if mode == "quorum":  # not in restart mode, where torch's store would listen on all interfaces
        dist.init_process_group("gloo")
        model = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for _ in range(STEPS):
        model(torch.ones(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.1)


if __name__ == "__main__":
    main(sys.argv[1])
