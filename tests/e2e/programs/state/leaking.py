"""The worker of rank 1, or that of its loader (argument ``loader``), leaks until it is killed, as by the kernel."""

import ctypes
import os
import signal
import sys
import time

import torch
import torch.distributed as dist

LEAK_BYTES, KILLED_AFTER, STEPS = 4 << 20, 70, 180
IN_LOADER = sys.argv[1] == "loader"


def leak(index):
    """Memory that no variable of the program holds, as in a library of compiled code."""
    libc = ctypes.CDLL(None)
    libc.malloc.restype = ctypes.c_void_p
    ctypes.memset(libc.malloc(LEAK_BYTES), 1, LEAK_BYTES)
    if index - int(os.environ["LMRES_RESUME_STEP"]) == KILLED_AFTER:
        os.kill(os.getpid(), signal.SIGKILL)


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        if IN_LOADER and os.environ["RANK"] == "1" and index >= int(os.environ["LMRES_RESUME_STEP"]):
            leak(index)
        return torch.full((8,), index / STEPS)


dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for index, batch in enumerate(torch.utils.data.DataLoader(Samples(), num_workers=int(IN_LOADER))):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
    time.sleep(0.03)
    if not IN_LOADER and dist.get_rank() == 1:
        leak(index)
dist.barrier()
