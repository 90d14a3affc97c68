"""Creates a ``Manager`` again and again, each time together with the other processes: ``FILE PROCESSES ROUNDS``."""

import os
import sys

import torch.distributed as dist

from lmres.quorum import Manager

processes, rounds = map(int, sys.argv[2:])
store = dist.FileStore(sys.argv[1], processes)
for number in range(rounds):
    if store.add(f"{number} came", 1) == processes:
        store.set(f"{number} all", "")
    store.wait([f"{number} all"])
    Manager(rank=0, world_size=1, lighthouse_addr=os.environ["LIGHTHOUSE"], hostname="127.0.0.1").shutdown()
