"""Many short trainings of two ranks on one core, where gloo's threads often come too late for the program's end."""

import gc
import os
import signal
import sys

import torch
import torch._dynamo  # DDP imports it; once is enough
import torch.distributed as dist

from lmres.adapters.runtime import gloo_threads

ROUNDS = 30
LIMIT_S = 60


def train(rank, store):
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    for _ in range(3):
        model(torch.ones(2, 4)).sum().backward()
    dist.destroy_process_group()


def start(rank, store):
    if pid := os.fork():
        return pid
    signal.alarm(LIMIT_S)
    train(rank, store)
    os._exit(0)


if sys.argv[2:] != ["plain"]:
    gloo_threads.install()
gc.freeze()
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
for number in range(ROUNDS):
    pids = [start(rank, f"{sys.argv[1]}/store-{number}") for rank in (0, 1)]
    codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
    assert codes == [0, 0], f"round {number} ended with {codes}; -14 is a hang"
