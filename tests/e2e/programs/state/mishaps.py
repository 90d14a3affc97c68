"""DDP with a data loader, in which one thing goes wrong: ``mishaps.py KIND [STEPS]``.

``raises``: an error after step 60, in the first two attempts.
``stops_alone``: only rank 0 decides to stop early.
``odd_batch``: the epoch ends with a batch of one sample, until the file ``repaired`` exists.
``slow_save``: rank 0 writes a checkpoint for ``SAVE_S``.
``stuck_load``: the first attempt loads from a pipe that nobody writes.
``long_call``: rank 0 computes for ``SAVE_S``.
``full_disk``: saves fail until the file ``repaired`` exists.
``slow_setup``: the setup waits for that file.
"""

import os
import resource
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from common import Rows, finish, net, pace
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

kind, steps = sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 30
folder = Path(os.environ["FINAL_DIR"])
attempt = int(os.environ.get("LMRES_GENERATION", "1"))


class SlowFile:
    """Takes ``SAVE_S`` to write 64 KiB blocks at a steady rate."""

    def __init__(self):
        self.pause_s = float(os.environ["SAVE_S"])

    def write(self, data):
        with open(os.devnull, "wb", buffering=0) as sink:
            while self.pause_s > 0:
                sink.write(bytes(1 << 20))
                time.sleep(0.1)
                self.pause_s -= 0.1
        return len(data)

    def flush(self):
        pass


def save_to_full_disk(state):
    """A limit on the file size makes the write fail as a full disk does, with the same words of torch."""
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    if not (folder / "repaired").exists():
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, limits[1]))
    try:
        torch.save({"state": state, "padding": torch.zeros(1 << 20)}, folder / "own.pt")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


dist.init_process_group("gloo", timeout=timedelta(minutes=30) if kind == "long_call" else None)
rank = dist.get_rank()
if kind == "slow_setup":
    print("in the setup", flush=True)
    while not (folder / "repaired").exists():
        time.sleep(0.1)
if kind == "stuck_load" and attempt == 1 and rank == 0:
    os.mkfifo(folder / "pipe")
    torch.load(folder / "pipe")
torch.manual_seed(7)
model = DistributedDataParallel(net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
rows = Rows(dist.get_world_size() * (80 + (kind == "odd_batch")))
sampler = DistributedSampler(rows)
loader = DataLoader(rows, batch_size=4, sampler=sampler, drop_last=(folder / "repaired").exists())
step = 0
for epoch in range(steps // 20 or 1):
    sampler.set_epoch(epoch)
    for x, y in loader:
        if kind == "raises" and step == 60 and attempt <= 2:
            raise RuntimeError("an unlucky step")
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        pace(step)
        if step == 10 and kind in ("slow_save", "long_call", "full_disk"):
            if rank == 0 and kind == "slow_save":
                torch.save(model.state_dict(), SlowFile())
            elif rank == 0 and kind == "full_disk":
                save_to_full_disk(model.state_dict())
            elif rank == 0:
                end_s = time.monotonic() + float(os.environ["SAVE_S"])
                while time.monotonic() < end_s:
                    pass
            dist.barrier()
    if kind == "stops_alone" and rank == 0:
        dist.barrier()
        break
finish(model, optimizer, step)
dist.destroy_process_group()
