"""What the programs of this folder share: their working folder, planted deaths, and the line that is compared.

``WORK``: the folder that all ranks work in. ``KILLS``: a folder with one file for each step after which the last rank
dies, once. ``STEP_S``: the pause after each step.
"""

import hashlib
import os
import select
import signal
import sys

import torch

os.chdir(os.environ.get("WORK", "."))
DEVICE = os.environ.get("DEVICE", "cpu")


def after_step(step):
    """Print the number of the step that has just ended, counted from 1. Die if the run asks for it."""
    rank = int(os.environ["RANK"])
    sys.stdout.write(f"rank {rank} step {step}\n")
    sys.stdout.flush()
    pause_s = float(os.environ.get("STEP_S", "0"))
    select.select([], [], [], pause_s)
    order = os.path.join(os.environ.get("KILLS", "kills"), str(step))
    if rank == int(os.environ["WORLD_SIZE"]) - 1 and os.path.exists(order):
        os.remove(order)
        select.select([], [], [], 10 * pause_s)  # the agent learns of the newest capture
        os.kill(os.getpid(), signal.SIGKILL)


def digest(tensors):
    """Return a hash of these tensors. Of a sharded one, only this rank's part counts."""
    if "FAKECUDA_PORTED" in os.environ:  # a hash could not be compared within the device's noise
        from fakecuda.sketch import sketch

        return sketch(tensors)
    found = hashlib.sha256()
    for tensor in tensors:
        local = getattr(tensor, "ds_tensor", getattr(tensor, "_local_tensor", tensor))
        found.update(local.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes())
    return found.hexdigest()[:16]


def result(model, *more):
    words = ["FINAL rank", os.environ["RANK"], digest([*model.parameters(), *model.buffers()]), *map(str, more)]
    sys.stdout.write(" ".join(words) + "\n")
    sys.stdout.flush()
