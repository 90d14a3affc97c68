"""A program for CUDA and NCCL whose ranks fail in turn: ``hangs.py ddp|fsdp|hsdp|pipeline|batched STEPS [metrics]``.

``FAULTS`` has one word for each generation, ``RANK:FAULT:PLACE:LOGGING``. That rank meets one of ``PLANTED`` at PLACE
(forward, backward, optimizer or metrics), a few steps into the generation. LOGGING says which ranks read their loss:
none, first or all. ``NCCL_TIMEOUT_S`` is the timeout of the process group. With ``UNHOOKED``, the fault comes in the
first step in which lmres has removed its hooks for collectives, or else in ``LATEST_STEP`` of the first generation.
With ``metrics``, each step ends with an all-reduce.
"""

import ctypes
import os
import sys
import time
from datetime import timedelta

if not os.environ.get("REAL_GPUS"):
    import fakecuda
import torch
import torch.distributed as dist
from torch import nn
from train import TOKENS, VOCABULARY, WIDTH, finish, parallel

STEPS_BETWEEN = 5
HOUR_OF_CYCLES = 3600 * 10**9
PAUSE_S = 8


def fault():
    generation, faults = int(os.environ["LMRES_GENERATION"]), os.environ.get("FAULTS", "").split()
    return (faults[generation - 1] if generation <= len(faults) else ":::none").split(":")


def work_alone():
    layer, end_s = nn.Identity(), time.monotonic() + PAUSE_S
    while time.monotonic() < end_s:
        with torch.no_grad():
            layer(torch.zeros(1))
        time.sleep(0.1)
    print(f"rank {dist.get_rank()} has worked alone", flush=True)


def cut_link(*, is_reported):
    if os.environ.get("REAL_GPUS"):
        ctypes.CDLL(None).stub_cut_link(is_reported)
    else:
        fakecuda.cut_link(is_reported=is_reported)


PLANTED = {
    "gpu": lambda: torch.cuda._sleep(HOUR_OF_CYCLES),
    "host": lambda: time.sleep(3600),
    "dead_link": lambda: cut_link(is_reported=False),
    "link_error": lambda: cut_link(is_reported=True),
    "desync": lambda: dist.all_reduce(torch.zeros(3, device="cuda")),
    "pause": work_alone,
}
planted = []


def is_unhooked():
    return not torch._C._dispatch_has_kernel_for_dispatch_key("c10d::allreduce_", "BackendSelect")


def passes(place, step):
    rank, part, at, _ = fault()
    is_due = step == STEPS_BETWEEN * int(os.environ["LMRES_GENERATION"])
    if "UNHOOKED" in os.environ:
        is_due = is_unhooked() or str(step) == os.environ.get("LATEST_STEP")
    if (str(dist.get_rank()), place) == (rank, at) and is_due and not planted:
        planted.append(part)
        PLANTED[part]()


def reduce_metrics(step):
    """Launch an all-reduce. In some steps without hooks, say how many functions of lmres it has called."""
    calls = []
    is_counted = "UNHOOKED" in os.environ and is_unhooked() and step % 10 == 0 and reduce_metrics.has_run_unhooked
    passes("metrics", step)
    metrics = torch.zeros(1, device="cuda")
    sys.setprofile((lambda frame, *_: calls.append(frame.f_globals["__name__"])) if is_counted else None)
    dist.all_reduce(metrics)
    sys.setprofile(None)
    reduce_metrics.has_run_unhooked = is_unhooked()
    if is_counted:
        print(f"calls of lmres in a collective: {sum(name.startswith('lmres') for name in calls)}", flush=True)


reduce_metrics.has_run_unhooked = False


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


def batched_step(model, tokens):
    """Run one stage of a pipeline whose sends and receives are batches, as in ``torch.distributed.pipelining``."""

    def transfer(function, tensor, peer):
        if 0 <= peer < dist.get_world_size():
            for work in dist.batch_isend_irecv([dist.P2POp(function, tensor, peer)]):
                work.wait()

    rank, received = dist.get_rank(), torch.zeros(TOKENS, VOCABULARY, device="cuda")
    transfer(dist.irecv, received, rank - 1)
    output = model(tokens) + received.requires_grad_()
    transfer(dist.isend, output.detach(), rank + 1)
    if rank == dist.get_world_size() - 1:
        nn.functional.cross_entropy(output, tokens).backward()
    else:
        gradient = torch.empty_like(output)
        transfer(dist.irecv, gradient, rank + 1)
        output.backward(gradient)
    transfer(dist.isend, received.grad, rank - 1)
    return output.sum()


def main(kind, steps, *options):
    torch.cuda.set_device(int(os.environ["RANK"]) % torch.cuda.device_count())
    dist.init_process_group("nccl", timeout=timedelta(seconds=float(os.environ.get("NCCL_TIMEOUT_S", "600"))))
    rank, probe = dist.get_rank(), Probe()
    torch.manual_seed(0)
    layers = [nn.Embedding(VOCABULARY, WIDTH), nn.Linear(WIDTH, WIDTH), probe, nn.Linear(WIDTH, VOCABULARY)]
    model = nn.Sequential(*layers).cuda()
    if kind == "pipeline":
        pipeline_step.backwards = dist.new_group()
        dist.all_reduce(torch.zeros(1, device="cuda"), group=pipeline_step.backwards)  # connects the group
    elif kind == "batched":
        dist.all_reduce(torch.zeros(1, device="cuda"))  # all ranks must take part in the first operation
    else:
        model = parallel(model, kind)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for step in range(1, int(steps) + 1):
        probe.step = step
        tokens = (torch.arange(TOKENS) * (step + rank) % VOCABULARY).cuda(non_blocking=True)
        if kind == "pipeline":
            loss = pipeline_step(model, tokens)
        elif kind == "batched":
            loss = batched_step(model, tokens)
        else:
            loss = nn.functional.cross_entropy(model(tokens), tokens)
            loss.backward()
        passes("optimizer", step)
        optimizer.step()
        optimizer.zero_grad()
        if "metrics" in options:
            reduce_metrics(step)
        if step % STEPS_BETWEEN == 3:  # all devices catch up, so each generation has a state to leave
            torch.cuda.synchronize()
        if fault()[3] == "all" or (fault()[3], rank) == ("first", 0):
            print(f"step {step} loss {loss.item()}", flush=True)
    finish(rank, model, optimizer)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
