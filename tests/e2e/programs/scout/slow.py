"""DDP training in which some ranks compute more slowly than the others."""

import argparse
import os
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "..", "state"))

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import FEATURES, Rows, finish, net, pace
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader


class Slow(Rows):
    def __init__(self, seconds):
        super().__init__(64)
        self.seconds = seconds

    def __getitem__(self, index):
        time.sleep(self.seconds)
        return super().__getitem__(index)


def average(model):
    for parameter in model.parameters():
        dist.all_reduce(parameter.data.div_(dist.get_world_size()))


def ranks(text):
    return [int(word) for word in text.split(",")] if text else []


def main():
    options = argparse.ArgumentParser()
    options.add_argument("--compute", type=ranks, default=[], help="ranks that compute longer")
    options.add_argument("--steps", type=int, default=100)
    options.add_argument("--uneven", type=float, default=0.0, help="share by which steps differ at random")
    options.add_argument("--since", type=int, default=0, help="the step from which they do")
    options.add_argument("--average-every", type=int, default=0, help="steps of local SGD, in place of DDP")
    args = options.parse_args()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(1)
    data = Slow(0.005)
    model = nn.ModuleDict({"module": net()}) if args.average_every else DistributedDataParallel(net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    chance = torch.Generator().manual_seed(rank)
    step = 0
    while step < args.steps:
        for x, y in DataLoader(data, batch_size=2):
            seconds = 0.03 * (1 + args.uneven * float(torch.rand((), generator=chance)))
            time.sleep(seconds * (4 if rank in args.compute and step >= args.since else 1))
            assert x.shape[1] == FEATURES
            F.cross_entropy((model.module if args.average_every else model)(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            if args.average_every and step % args.average_every == 0:
                average(model)
            pace(step)
            if step == args.steps:
                break
    dist.barrier()
    finish(model.module, optimizer, step)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
    sys.stdout.flush()
