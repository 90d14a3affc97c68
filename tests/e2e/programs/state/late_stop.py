"""A program that remembers a signal in a way of its own, and stops some steps later."""

import os
import signal
import sys
import threading
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Rows, finish, net, pace
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

WAY = sys.argv[1]
signalled, on_device = threading.Event(), torch.zeros(1)


class Control:
    def __init__(self):
        self.goes_on = True

    @property
    def is_done(self):
        return not self.goes_on


def on_signal(number, frame):
    os.write(1, f"rank {os.environ['RANK']} handles {signal.Signals(number).name}\n".encode())
    if WAY == "tensor":
        on_device.fill_(1)
    elif WAY != "unheeded":
        signalled.set()


def on_any_rank(flag):
    count = torch.as_tensor(flag, dtype=torch.float).clone()
    dist.all_reduce(count)
    return count.item()


def slow_down_lmres():
    """Let lmres read the variables as slowly as in a large program, so that the handler runs meanwhile."""
    tracker = sys.modules["lmres.autoresume.snapshots.signal_changes"].SignalChangeTracker
    walk = tracker._walk

    def slow_walk(*args):
        tracker._walk = walk
        walked = walk(*args)
        time.sleep(2)
        return walked

    tracker._walk = slow_walk


def main():
    if os.environ.get("SLOW_WALK"):
        slow_down_lmres()
    signal.signal(signal.SIGTERM, on_signal)
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    sampler = DistributedSampler(Rows(), seed=3)
    loader = DataLoader(Rows(), batch_size=4, sampler=sampler)
    model = net()
    parallel = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(parallel.parameters(), lr=1e-2)
    step, control, state, is_warm = 0, Control(), {"leaving": 0}, False
    epoch, epochs = 0, 3
    while epoch < epochs:
        sampler.set_epoch(epoch)
        for x, y in loader:
            if WAY == "inner" and on_any_rank(signalled.is_set()):
                break
            loss = F.cross_entropy(parallel(x), y)
            loss.backward()
            if os.environ.get("AT_ONCE") and (step, dist.get_rank(), os.environ["LMRES_GENERATION"]) == (0, 1, "1"):
                signal.raise_signal(signal.SIGTERM)
            if dist.get_rank() == 1 and os.environ["LMRES_GENERATION"] in os.environ.get("DIES_IN", "").split():
                signal.raise_signal(signal.SIGKILL)
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            pace(step)
            is_warm = step > 6
            if WAY == "property" and on_any_rank(signalled.is_set()):
                control.goes_on = False
            elif WAY == "number":
                state["leaving"] += on_any_rank(signalled.is_set())
            elif WAY == "limit" and on_any_rank(signalled.is_set()):
                epochs = epoch + 1
        epoch += 1
        if control.is_done or state["leaving"] > 0 or on_any_rank(on_device):
            break
    finish(model, optimizer, step, is_warm, loss.item())


main()
