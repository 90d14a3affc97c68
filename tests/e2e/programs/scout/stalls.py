"""DDP training whose first workers stand still: ``stalls.py cpu|cuda``.

``STALLS`` has words ``STEP:RANKS:HOW``. An evaluation, a pause, a spin or the input takes ``PAUSE_S``; the others never
end. The loss is read every ``LOG_EVERY`` steps. ``GROUP_TIMEOUT_S`` is the timeout of the process group.
"""

import ctypes
import os
import socket
import sys
import threading
import time
from datetime import timedelta

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "..", "state"))

import torch
import torch.distributed as dist
from common import finish, pace
from torch import nn

DEVICE, STEPS = sys.argv[1], 30
if DEVICE == "cuda":
    import fakecuda
PAUSE_S, LOG_EVERY = float(os.environ.get("PAUSE_S", "0")), int(os.environ.get("LOG_EVERY", "1"))
STALLS = [word.replace("_", " ").split(":") for word in os.environ.get("STALLS", "").split()]
FIRST_LOCK, SECOND_LOCK = threading.Lock(), threading.Lock()
TAKE_LOCKS, HAS_SECOND_LOCK = threading.Event(), threading.Event()


def is_due(how, step):
    is_first = os.environ["LMRES_GENERATION"] == "1"
    return is_first and any(
        (at, kind) == (str(step), how) and os.environ["RANK"] in ranks for at, ranks, kind in STALLS
    )


def helper(step):
    if is_due("event", step):
        threading.Event().wait()
    if is_due("socket", step):
        ends = socket.socketpair()
        ends[0].recv(1)
    if is_due("spin", step):
        end_s = time.monotonic() + PAUSE_S
        while time.monotonic() < end_s:
            sum(range(10**8))  # holds the interpreter lock
    if is_due("locks", step):
        FIRST_LOCK.acquire()
        TAKE_LOCKS.set()
        HAS_SECOND_LOCK.wait()
        SECOND_LOCK.acquire()


def take_locks_in_the_other_order():
    TAKE_LOCKS.wait()
    with SECOND_LOCK:
        HAS_SECOND_LOCK.set()
        FIRST_LOCK.acquire()


def poll_for_ever():
    """Idle like the monitor thread of a progress bar or a tracker."""
    while not threading.Event().wait(0.5):
        pass


def backward_hook(step):
    if is_due("hook", step):
        threading.Event().wait()


def evaluate(model, batches=1):
    for _ in range(batches):
        time.sleep(PAUSE_S / batches)
        with torch.no_grad():
            model(torch.ones(2, 8, device=DEVICE)).sum().item()


def callbacks(model, step):
    if is_due("callback", step):
        evaluate(model)


def block_with_the_gil():
    """Like the launch of a compiled kernel into a full queue, which no signal interrupts either."""
    mutex = ctypes.create_string_buffer(64)
    libc = ctypes.PyDLL(None)
    libc.pthread_mutex_lock(mutex)
    libc.pthread_mutex_lock(mutex)


def batches():
    for step in range(1, STEPS + 1):
        time.sleep(PAUSE_S if is_due("input", step) else 0)
        if is_due("no input", step):
            os.read(os.pipe()[0], 1)
        yield step, torch.full((4, 8), (step + dist.get_rank()) / STEPS).to(DEVICE, non_blocking=True)


class Net(nn.Linear):
    def forward(self, x, step=0):
        if is_due("forward", step):
            threading.Event().wait()
        if is_due("device", step):
            fakecuda.hang()
        if is_due("launch", step):
            fakecuda.hang()
            block_with_the_gil()
        return super().forward(x)


def main():
    timeout = timedelta(seconds=int(os.environ["GROUP_TIMEOUT_S"])) if "GROUP_TIMEOUT_S" in os.environ else None
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo", timeout=timeout)
    for target in (take_locks_in_the_other_order, poll_for_ever):
        threading.Thread(target=target, daemon=True).start()
    torch.manual_seed(0)
    net = Net(8, 8).to(DEVICE)
    model = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    for step, x in batches():
        helper(step)
        loss = model(x, step).square().mean()
        if DEVICE == "cpu":
            loss.register_hook(lambda _, step=step: backward_hook(step))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % LOG_EVERY == 0:
            loss.item()
        if is_due("inline sleep", step):
            time.sleep(1e6)
        if is_due("inline pause", step):
            time.sleep(PAUSE_S)
        if is_due("evaluation", step):
            evaluate(net)
        if is_due("forwards", step):
            evaluate(net, 4)
        callbacks(net, step)
        pace(step)
    if is_due("evaluation", "end"):
        evaluate(net)
    dist.barrier()
    finish(net.cpu(), torch.optim.SGD(net.parameters()))


main()
