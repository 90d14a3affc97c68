"""Train with steps of one second, and with 40 MB of state that differs on each rank.

With ``TRIAL_SLOWDOWN``, a step takes longer by that fraction while much data crosses the loopback interface.
"""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

SLICES = 20
BUSY_BYTES = 100_000


def loopback_bytes() -> int:
    return int(Path("/sys/class/net/lo/statistics/tx_bytes").read_text())


def wait_one_step(slowdown: float) -> None:
    end_s = time.monotonic()
    for _ in range(SLICES):
        before = loopback_bytes()
        end_s += 1 / SLICES
        time.sleep(max(0.0, end_s - time.monotonic()))
        if loopback_bytes() - before > BUSY_BYTES:
            end_s += slowdown / SLICES
    time.sleep(max(0.0, end_s - time.monotonic()))


def main() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model = torch.nn.Linear(16, 16)
    model.table = torch.nn.Parameter(torch.randn(2500, 4000), requires_grad=False)  # a gradient would take time
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    for step in range(1, 1 << 30):
        model(torch.randn(1, 16)).square().mean().backward()
        wait_one_step(float(os.environ.get("TRIAL_SLOWDOWN", "0")))
        dist.barrier()
        optimizer.step()
        optimizer.zero_grad()
        print("step", step, os.getpid(), time.time(), flush=True)


if __name__ == "__main__":
    main()
