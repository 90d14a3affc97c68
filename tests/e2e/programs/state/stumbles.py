"""Trains with DDP, and fails where ``STUMBLE=KIND:GENERATIONS`` says. With ``--width`` the model is another one.

``raises``, ``memory``, ``hangs``: rank 1 does so at the head of the outer loop, during a resume. ``end``: it fails
at its end if it was restored. ``sample``: it fails in step 15. ``set-up``: it fails before its loop.
"""

import argparse
import os
import threading

import torch
import torch.distributed as dist
from common import CLASSES, FEATURES, finish, net, pace
from torch.nn.parallel import DistributedDataParallel


def stumble(place):
    kind, _, generations = os.environ.get("STUMBLE", "").partition(":")
    if dist.get_rank() != 1 or (generations and os.environ["LMRES_GENERATION"] not in generations.split(",")):
        return
    if (kind, place) in (("raises", "head"), ("sample", 14), ("set-up", "set-up")):
        raise ValueError("planted")
    if (kind, place) == ("memory", "head"):
        raise torch.OutOfMemoryError("CUDA out of memory (planted)")
    if (kind, place) == ("hangs", "head"):
        threading.Event().wait(3600)
    if kind == place == "end" and os.environ["LMRES_RESUME_STEP"] != "0":
        raise FileNotFoundError("best.pt")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--width", type=int, default=32)
    options = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(7)
    model = DistributedDataParallel(net(options.width, dropout=0.0))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    stumble("set-up")
    for first in range(0, options.steps, 10):
        stumble("head")
        for step in range(first, min(first + 10, options.steps)):
            stumble(step)
            drawn = torch.Generator().manual_seed(1000 * step + dist.get_rank())
            x, y = torch.randn(16, FEATURES, generator=drawn), torch.randint(CLASSES, (16,), generator=drawn)
            torch.nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            pace(step + 1)
    stumble("end")
    finish(model, optimizer)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
