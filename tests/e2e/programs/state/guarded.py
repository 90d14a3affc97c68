"""A program whose conditions for an early end read variables that change for reasons of their own."""

import os
import signal

import torch
import torch.distributed as dist
from common import finish, net, pace
from torch.nn.parallel import DistributedDataParallel


def main():
    signals = []
    signal.signal(signal.SIGUSR2, lambda number, frame: signals.append(number))
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    model = net()
    parallel = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(parallel.parameters(), lr=1e-2)
    is_warm = False
    for epoch in range(15):
        for step in range(epoch * 12 + 1, epoch * 12 + 13):
            loss = parallel(torch.randn(4, 16)).square().mean()
            if is_warm and loss > 100:
                break
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if step == 3 and os.environ["LMRES_GENERATION"] == "1":
                signal.raise_signal(signal.SIGUSR2)
            is_warm = step > 30
            pace(step)
        score = loss.detach()
        if score.isnan():
            break
    finish(model, optimizer)


main()
