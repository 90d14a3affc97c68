"""The worker of the trials, in plain torch. Its argument is the mode of the run."""

import sys
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

STEPS = 100
"""The trial ends it long before. If the doctor is killed, the run ends by itself."""


def main(mode: str) -> None:
    model: torch.nn.Module = torch.nn.Linear(8, 8)
    if mode == "quorum":  # in the other mode, torch's own store would listen on all networks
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
