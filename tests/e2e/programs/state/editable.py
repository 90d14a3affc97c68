"""A plain DDP loop with marks at which tests insert their edits. It ends at the step that a file's name gives."""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 8


def compute_loss(model, step):
    # in a step
    return model(torch.randn(4, 4)).square().mean()


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    # in the setup
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(4, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 2)))
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-4)
    for step in range(1, 100_000):
        optimizer.zero_grad()
        loss = compute_loss(model, step)
        loss.backward()
        optimizer.step()
        sys.stdout.write(f"rank {rank} step {step}\n")
        sys.stdout.flush()
        time.sleep(float(os.environ.get("STEP_S", "0")))
        if Path(sys.argv[1], f"last-{step}").exists():
            break

    weights = repr([parameter.tolist() for parameter in model.parameters()])
    Path(os.environ["FINAL_DIR"], f"final-{rank}").write_text(hashlib.sha256(weights.encode()).hexdigest())
    dist.barrier()
    os._exit(0)  # Gloo's teardown may abort


main()
