"""Creates a ``Manager`` again and again, each time together with the other processes: ``FILE PROCESSES ROUNDS``."""

import os
import random
import sys
import time

import torch.distributed as dist

from lmres.quorum import Manager


def slow_down(event, arguments):
    """Let the processes overtake each other at the folders of lmres, as on a host with many cores."""
    if event == "open" and f"lmres-{os.geteuid()}-" in str(arguments[0]):
        time.sleep(random.uniform(0, 0.02))


sys.addaudithook(slow_down)
processes, rounds = map(int, sys.argv[2:])
store = dist.FileStore(sys.argv[1], processes)
for number in range(rounds):
    if store.add(f"{number} came", 1) == processes:
        store.set(f"{number} all", "")
    store.wait([f"{number} all"])
    Manager(rank=0, world_size=1, lighthouse_addr=os.environ["LIGHTHOUSE"], hostname="127.0.0.1").shutdown()
