"""A program for CUDA and NCCL whose ranks hang in turn: ``hangs.py ddp|fsdp|hsdp STEPS``.

``FAULTS`` has one word for each generation, ``RANK:gpu|host:PLACE:LOGGING``. That rank hangs at PLACE (forward,
backward or optimizer), a few steps into the generation. LOGGING says which ranks read their loss: none, first or all.
``NCCL_TIMEOUT_S`` is the timeout of the process group.
"""

import os
import sys
import time
from datetime import timedelta

if not os.environ.get("REAL_GPUS"):
    import fakecuda  # noqa: F401
import torch
import torch.distributed as dist
from torch import nn
from train import TOKENS, VOCABULARY, WIDTH, finish, parallel

STEPS_BETWEEN = 5
HOUR_OF_CYCLES = 3600 * 10**9


def fault():
    generation, faults = int(os.environ["LMRES_GENERATION"]), os.environ.get("FAULTS", "").split()
    return (faults[generation - 1] if generation <= len(faults) else ":::none").split(":")


def passes(place, step):
    rank, part, at, _ = fault()
    if (str(dist.get_rank()), place, step) == (rank, at, STEPS_BETWEEN * int(os.environ["LMRES_GENERATION"])):
        torch.cuda._sleep(HOUR_OF_CYCLES) if part == "gpu" else time.sleep(3600)


class Probe(nn.Module):
    """Sits between two layers, so that collectives come before and after it."""

    def forward(self, x):
        passes("forward", self.step)
        x.register_hook(lambda _: passes("backward", self.step))
        return x


def main(kind, steps):
    torch.cuda.set_device(int(os.environ["RANK"]) % torch.cuda.device_count())
    dist.init_process_group("nccl", timeout=timedelta(seconds=float(os.environ.get("NCCL_TIMEOUT_S", "600"))))
    rank, probe = dist.get_rank(), Probe()
    torch.manual_seed(0)
    layers = [nn.Embedding(VOCABULARY, WIDTH), nn.Linear(WIDTH, WIDTH), probe, nn.Linear(WIDTH, VOCABULARY)]
    model = parallel(nn.Sequential(*layers).cuda(), kind)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for step in range(1, int(steps) + 1):
        probe.step = step
        tokens = (torch.arange(TOKENS) * (step + rank) % VOCABULARY).cuda(non_blocking=True)
        loss = nn.functional.cross_entropy(model(tokens), tokens)
        loss.backward()
        passes("optimizer", step)
        optimizer.step()
        optimizer.zero_grad()
        if step % STEPS_BETWEEN == 3:  # all devices catch up, so each generation has a state to leave
            torch.cuda.synchronize()
        if fault()[3] == "all" or (fault()[3], rank) == ("first", 0):
            print(f"step {step} loss {loss.item()}", flush=True)
    finish(rank, model, optimizer)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
