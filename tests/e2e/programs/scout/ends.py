"""Trains five steps with DDP, and ends as its argument says.

``thread``, ``handler``: rank 0 uploads until the file ``uploaded`` exists, in a thread or in an exit handler.
``teardown``: the first workers hang after their last exit handler.
"""

import atexit
import os
import sys
import threading
import time
from pathlib import Path

HOW, FOLDER = sys.argv[1], Path(sys.argv[2])


def upload():
    while os.environ["RANK"] == "0" and not (FOLDER / "uploaded").exists():
        time.sleep(0.05)


class Stuck:
    def __del__(self, sleep=time.sleep):
        sleep(3600)


def main():
    if HOW == "handler":
        atexit.register(upload)  # before torch is imported, so it is the last one to run
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(5):
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.destroy_process_group()
    if HOW == "thread":
        threading.Thread(target=upload).start()
    if HOW == "teardown" and os.environ["LMRES_GENERATION"] == "1":
        sys.modules["stuck"] = Stuck()


main()
