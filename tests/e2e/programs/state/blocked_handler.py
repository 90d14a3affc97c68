"""Rank 2 dies after step 5 of the first generation, while ranks 0 and 1 wait for each other, so no call fails.

All ranks have a handler for SIGTERM, which only sets a flag. The first argument says what happens after the death:

- ``blocked``: both are in the collective when the signal arrives
- ``late``: they enter the collective after the signal
- ``writes``: after the signal, they write a file, and are in native code meanwhile
- ``gathers``: after the signal, they are in native code, and then write a file
"""

import ctypes
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from common import FEATURES, net, pace


def stay_in_native_code():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    ctypes.CDLL(None).sleep(1)


def wait_for_the_stop():
    if rank == 2:
        time.sleep(1)
        os.kill(os.getpid(), signal.SIGKILL)
    while variant != "blocked" and not signals:
        time.sleep(0.01)
    if variant in ("blocked", "late"):
        dist.recv(torch.zeros(1), src=1 - rank, group=pair)
    if variant == "gathers":
        stay_in_native_code()
    with (folder / f"saved-{rank}").open("w") as file:
        stay_in_native_code()
        file.write("complete")
    os._exit(0)


variant, folder = sys.argv[1], Path(sys.argv[2])
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
dist.init_process_group("gloo")
rank = dist.get_rank()
pair = dist.new_group([0, 1])
model = torch.nn.parallel.DistributedDataParallel(net())
optimizer = torch.optim.AdamW(model.parameters())
for step in range(1, 10_000):
    model(torch.randn(8, FEATURES)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    pace(step)
    if step == 5 and os.environ["LMRES_GENERATION"] == "1":
        wait_for_the_stop()
