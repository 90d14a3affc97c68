"""A program for CUDA and NCCL whose ranks hang in turn: ``hangs.py ddp|fsdp|hsdp|pipeline STEPS``.

``FAULTS`` has one word for each generation, ``RANK:gpu|host:PLACE:LOGGING``. That rank hangs at PLACE (forward,
backward or optimizer), a few steps into the generation. LOGGING says which ranks read their loss: none, first or all.
``NCCL_TIMEOUT_S`` is the timeout of the process group. With ``UNHOOKED``, the rank hangs in the first step in which
lmres has removed its hooks for collectives.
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
    is_due = step == STEPS_BETWEEN * int(os.environ["LMRES_GENERATION"])
    if "UNHOOKED" in os.environ:
        is_due = not torch._C._dispatch_has_kernel_for_dispatch_key("c10d::allreduce_", "BackendSelect")
    if (str(dist.get_rank()), place) == (rank, at) and is_due:
        torch.cuda._sleep(HOUR_OF_CYCLES) if part == "gpu" else time.sleep(3600)


class Probe(nn.Module):
    """Sits between two layers, so that collectives come before and after it."""

    def forward(self, x):
        passes("forward", self.step)
        x.register_hook(lambda _: passes("backward", self.step))
        return x


def pipeline_step(model, tokens):
    """Run one of two stages, and return its loss. The first stage asks for its gradient before its forward pass."""
    received = torch.empty(TOKENS, VOCABULARY, device="cuda")
    if dist.get_rank() == 0:
        receiving = dist.irecv(received, 1, group=pipeline_step.backwards)
        output = model(tokens)
        dist.send(output.detach(), 1)
        receiving.wait()
        output.backward(received)
        return output.sum()
    dist.recv(received, 0)
    loss = nn.functional.cross_entropy(model(tokens) + received.requires_grad_(), tokens)
    loss.backward()
    dist.send(received.grad, 0, group=pipeline_step.backwards)
    return loss


def main(kind, steps):
    torch.cuda.set_device(int(os.environ["RANK"]) % torch.cuda.device_count())
    dist.init_process_group("nccl", timeout=timedelta(seconds=float(os.environ.get("NCCL_TIMEOUT_S", "600"))))
    rank, probe = dist.get_rank(), Probe()
    torch.manual_seed(0)
    layers = [nn.Embedding(VOCABULARY, WIDTH), nn.Linear(WIDTH, WIDTH), probe, nn.Linear(WIDTH, VOCABULARY)]
    model = nn.Sequential(*layers).cuda()
    if kind == "pipeline":
        pipeline_step.backwards = dist.new_group()
        dist.all_reduce(torch.zeros(1, device="cuda"), group=pipeline_step.backwards)  # connects the group
    else:
        model = parallel(model, kind)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for step in range(1, int(steps) + 1):
        probe.step = step
        tokens = (torch.arange(TOKENS) * (step + rank) % VOCABULARY).cuda(non_blocking=True)
        if kind == "pipeline":
            loss = pipeline_step(model, tokens)
        else:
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
