"""DDP training with a metric, and a checkpoint every ten steps. If FOLDER/plant exists, one rank fails in some way,
once."""

import argparse
import os
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "..", "state"))

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import FEATURES, Rows, finish, net, pace
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

CAPTURE_S = 0.5
METRIC_FAULTS = ("leave_out", "shape", "size")


def planted(args, kind, step):
    """Return whether this rank must fail now. After a restart the file is gone."""
    plant = os.path.join(args.folder, "plant")
    if args.fault != kind or dist.get_rank() != args.rank or step != args.at or not os.path.exists(plant):
        return False
    os.remove(plant)
    with open(os.path.join(args.folder, "when"), "w") as file:
        file.write(str(time.time()))
    return True


def all_are_unhooked():
    hooked = torch.tensor(int(torch._C._dispatch_has_kernel_for_dispatch_key("c10d::allreduce_", "BackendSelect")))
    dist.all_reduce(hooked)
    return not hooked


def spin_in_c():
    """Stay in C code and keep the interpreter lock for ever."""
    sum(range(10**15))


def metric_of(args, loss, step):
    """Return the mean loss of all ranks, with a collective of the program's own."""
    if planted(args, "leave_out", step):
        return loss.item()
    size = 5 if planted(args, "shape", step) else 4000 if planted(args, "size", step) else 3
    value = torch.full((size,), loss.item())
    dist.all_reduce(value)
    return float(value[0]) / dist.get_world_size()


def save(args, model):
    name = os.path.join(args.folder, f"model-{dist.get_rank()}.pt")
    torch.save(model.state_dict(), name)


def evaluate(model, seconds):
    """Do work on one rank while the others wait for it."""
    model.eval()
    with torch.no_grad():
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            model(torch.zeros(2, FEATURES))
            time.sleep(0.2)
    model.train()


def exchange(seconds):
    """Work with collectives alone, without any module."""
    for _ in range(int(seconds / 0.2)):
        dist.all_reduce(torch.zeros(1))
        time.sleep(0.2)


def main():
    options = argparse.ArgumentParser()
    options.add_argument("folder")
    options.add_argument("--fault", default="none")
    options.add_argument("--rank", type=int, default=1)
    options.add_argument("--at", type=int, default=10)
    options.add_argument("--epochs", type=int, default=10)
    options.add_argument("--evaluate", type=float, default=0, help="seconds, once")
    options.add_argument("--exchange", type=float, default=0, help="seconds, once")
    options.add_argument("--unhooked", action="store_true", help="act once no rank records collectives, not --at")
    args = options.parse_args()
    if args.unhooked:
        args.at = -1
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    data = Rows(48)
    sampler = DistributedSampler(data, seed=3)
    loader = DataLoader(data, batch_size=4, sampler=sampler, drop_last=True)
    model = DistributedDataParallel(net())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    torch.manual_seed(100 + dist.get_rank())
    step, mean = 0, 0.0
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            loss = F.cross_entropy(model(x), y)
            if planted(args, "spin", step):
                spin_in_c()
            if planted(args, "sleep", step):
                time.sleep(3600)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if args.unhooked and args.at < step and all_are_unhooked():
                args.at, args.unhooked = step + (args.fault not in METRIC_FAULTS), False
            mean = 0.9 * mean + 0.1 * metric_of(args, loss, step)
            step += 1
            if step % 10 == 0:
                save(args, model)
            if args.evaluate and step == args.at and dist.get_rank() == args.rank:
                evaluate(model.module, args.evaluate)
            if args.exchange and step == args.at:
                exchange(args.exchange)
            pace(step)
            if args.fault != "none" and args.at - 1 <= step <= args.at:
                time.sleep(CAPTURE_S)  # a busy machine captures only some of many short steps
    dist.barrier()
    finish(model.module, optimizer, step, mean)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
    sys.stdout.flush()
