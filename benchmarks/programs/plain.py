"""A plain DDP loop: forward, a loss outside the model, backward, step, and a logged loss.

``--scheduled`` adds a scheduler and clipping. After ``PLAIN_STEPS`` it trains slowly, and leaves the processor to
others.
"""

import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

FEATURES, CLASSES, BATCH = 64, 10, 32


def main() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(FEATURES, 128), nn.ReLU(), nn.Linear(128, CLASSES)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    is_scheduled, fast_steps = "--scheduled" in sys.argv, int(os.environ["PLAIN_STEPS"])
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9999**step) if is_scheduled else None
    torch.manual_seed(dist.get_rank())
    batches = [(torch.randn(BATCH, FEATURES), torch.randint(CLASSES, (BATCH,))) for _ in range(100)]
    step, total = 0, 0.0
    while True:
        for x, y in batches:
            loss = functional.cross_entropy(model(x), y)
            loss.backward()
            if scheduler is not None:
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            if scheduler is not None:
                scheduler.step()
            optimizer.zero_grad()
            step, total = step + 1, total + loss.item()
            if step % 100 == 0:
                print("step", step, os.getpid(), time.time(), total / step, flush=True)
            if step > fast_steps:
                time.sleep(0.1)


if __name__ == "__main__":
    main()
