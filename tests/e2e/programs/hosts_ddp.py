"""A small DDP training for hosts that share nothing. It is one file, and knows nothing of lmres.

It trains until the file ``stop`` exists in the working directory of any rank, so no fault of a test comes too late.
"""

import argparse
import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


def say(line):
    os.write(1, f"{line}\n".encode())  # in one piece, although several ranks write to one log


def digest(model):
    weights = b"".join(each.detach().numpy().tobytes() for each in model.parameters())
    return hashlib.sha256(weights).hexdigest()[:16]


def train(model, optimizer, loader, args):
    step = 0
    for epoch in range(args.steps):
        loader.sampler.set_epoch(epoch)
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            before = digest(model) if args.digests else ""
            optimizer.step()
            step += 1
            weights = f" weights {before} to {digest(model)}" if args.digests else ""
            at = f" at {time.time()}" if args.apart else ""
            say(f"step {step} rank {dist.get_rank()} of {dist.get_world_size()}{weights}{at} pid {os.getpid()}")
            time.sleep(args.step_s)
            is_over = torch.tensor(int(step == args.steps or Path("stop").exists()))
            if not args.apart:
                dist.all_reduce(is_over, dist.ReduceOp.MAX)
            if is_over:
                return step
    raise AssertionError("each epoch has a step")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=10**6)
    parser.add_argument("--step-s", type=float, default=0.1)
    parser.add_argument("--setup-s", type=float, default=0)
    parser.add_argument("--digests", action="store_true", help="print those of the weights before and after each step")
    parser.add_argument("--common-mib", type=int, default=0, help="further state that all ranks have in common")
    parser.add_argument("--own-mib", type=int, default=0, help="further state that differs between the ranks")
    parser.add_argument("--apart", action="store_true", help="train without collectives, and print each step's time")
    args = parser.parse_args()

    dist.init_process_group("gloo")
    say(f"setup of rank {dist.get_rank()}")
    time.sleep(args.setup_s)
    torch.manual_seed(0)
    samples = torch.randn(192, 16)
    data = TensorDataset(samples, samples.sum(1, keepdim=True).sin())
    loader = DataLoader(data, batch_size=8, sampler=DistributedSampler(data))
    layers = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Dropout(0.1), nn.Linear(32, 1))
    model = layers if args.apart else nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    for mib, value in ((args.common_mib, 1.0), (args.own_mib, 2.0 + dist.get_rank())):
        if mib:  # outside of DDP, so that no collective carries it
            optimizer.add_param_group({"params": [nn.Parameter(torch.full((mib << 18,), value))]})
    torch.manual_seed(100 + dist.get_rank())

    last_step = train(model, optimizer, loader, args)
    say(f"result {last_step} {digest(model)}")
    dist.barrier()  # gloo aborts the process if its thread still holds a tensor when the interpreter exits
    dist.destroy_process_group()
    time.sleep(0.2)  # a gloo thread that frees a tensor while Python exits aborts the process


main()
