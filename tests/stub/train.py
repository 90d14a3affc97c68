"""A program whose state is meaningful on the stub: ``train.py ddp|fsdp STEPS``.

The kernels of the backward pass compute nothing there, so each step copies its gradients from the CPU. ``FAULTS`` has a
word for each generation: rank 1 meets that one of ``PLANTED``. Steps are slow while the file ``SLOW_WHILE`` exists.
"""

import ctypes
import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

WIDTH = 128
STEPS_BETWEEN = 12
PLANTED = {
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "hang": lambda: torch.cuda._sleep(3600 * 10**9),
    "nccl_error": lambda: ctypes.CDLL(None).stub_cut_link(1),
    "assert": lambda: torch._assert_async(torch.zeros(1, dtype=torch.bool, device="cuda")),
}


def local(tensor):
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def before_step(step):
    generation, faults = int(os.environ["LMRES_GENERATION"]), os.environ.get("FAULTS", "").split()
    if os.environ["RANK"] == "1" and generation <= len(faults) and step == STEPS_BETWEEN * generation:
        PLANTED[faults[generation - 1]]()
    if "SLOW_WHILE" in os.environ and Path(os.environ["SLOW_WHILE"]).exists():
        time.sleep(0.5)


def finish(model, optimizer):
    digest = hashlib.sha256()
    for parameter in model.parameters():
        for tensor in (parameter, optimizer.state[parameter]["momentum_buffer"]):
            digest.update(local(tensor).detach().cpu().numpy().tobytes())
    random_state = torch.cuda.get_rng_state().numpy().tobytes()
    Path(os.environ["FINAL_DIR"], f"final-{dist.get_rank()}").write_text(f"{digest.hexdigest()} {random_state.hex()}")


def main(kind, steps):
    os.environ["TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"] = "100"  # else the watchdog sleeps for a minute after an error
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl")
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1), nn.Tanh(), nn.Linear(WIDTH, WIDTH)).cuda()
    if kind == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        fully_shard(model[0])
        fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, foreach=False)
    loader = torch.utils.data.DataLoader(torch.randn(4 * int(steps), WIDTH), 4, pin_memory=True)
    for step, inputs in enumerate(loader, 1):
        before_step(step)
        torch.cuda._sleep(100_000_000)
        optimizer.zero_grad()
        loss = model(inputs.cuda(non_blocking=True)).square().mean()
        loss.backward()
        generator = torch.Generator().manual_seed(step if kind == "ddp" else 2 * step + rank)
        for parameter in model.parameters():
            gradient = local(parameter.grad)
            gradient.copy_(torch.randn(gradient.shape, generator=generator).pin_memory(), non_blocking=True)
        optimizer.step()
        if step % 4 == 0:
            loss.item()
        print(f"rank {rank} step {step}\n", end="", flush=True)
    finish(model, optimizer)
    dist.destroy_process_group()


main(*sys.argv[1:])
