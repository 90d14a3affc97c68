"""A training for ``lmres rehearse``: five epochs of twelve steps, each with an evaluation and a checkpoint.

--hidden  where it keeps a counter that no snapshot sees: in the C library, in another process, or in an attribute that
          a program with the two calls does not register
--acts    what the counter changes: the loss of each step, the loss, the batch or the learning rate once an epoch, or
          only a log or a checkpoint
--noise   what differs between two runs: the seed, the last bits of the gradients, or the times in its files
"""

import argparse
import ctypes
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import lmres

EPOCH_STEPS = 12
COUNTER = "import os, sys\nfor count, _ in enumerate(sys.stdin, 1): os.write(1, str(count).encode())"

parser = argparse.ArgumentParser()
parser.add_argument("--hidden", choices=["c", "process", "variable"])
parser.add_argument("--acts", choices=["step", "epoch", "batch", "rate", "log", "checkpoint"])
parser.add_argument("--noise", choices=["seed", "kernels", "times"])
parser.add_argument("--two-calls", action="store_true")
parser.add_argument("--epochs", type=int, default=5)
parser.add_argument("--out", default="out")
parser.add_argument("--step-s", type=float, default=0.0)
parser.add_argument("--fails-at", type=int)
parser.add_argument("--fills", type=int, default=0, help="MiB to write in each step")
args = parser.parse_args()


class Curriculum:
    def __init__(self):
        self.level = 0


def hidden_count():
    """Advance the hidden counter, and return a number that depends on it."""
    if args.hidden == "c":
        return libc.rand() % 1000
    if args.hidden == "process":
        os.write(counter.stdin.fileno(), b"\n")
        return int(os.read(counter.stdout.fileno(), 100))
    curriculum.level += 1
    return curriculum.level


def disturb(gradient):
    return gradient * (1 + random.SystemRandom().choice([-1, 0, 1]) * 2**-22)


libc = ctypes.CDLL(None)
libc.srand(1)
curriculum = Curriculum()
if args.hidden == "process":
    counter = subprocess.Popen([sys.executable, "-S", "-c", COUNTER], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

rank, world = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
torch.manual_seed(0)
inputs = torch.randn(4 * EPOCH_STEPS * world, 6)
data = TensorDataset(inputs, inputs.sum(1, keepdim=True))
if args.noise == "seed":
    torch.seed()
model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, 1))
if world > 1:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model)
loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data, world, rank))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

out = Path(args.out, time.strftime("%Y%m%d-%H%M%S")) if args.noise == "times" else Path(args.out)
out.mkdir(parents=True, exist_ok=True)
(out / "stale.txt").unlink(missing_ok=True)
progress = {"step": 0, "epoch": 0, "count": 0}
session = lmres.session() if args.two_calls or args.hidden == "variable" else None
if session:
    session.add_state("loader", loader)
    session.add_state("progress", progress)
    session.restore(0)

while progress["epoch"] < args.epochs:
    began_s = time.time()
    loader.sampler.set_epoch(progress["epoch"])
    for x, y in loader:
        if args.acts == "step":
            progress["count"] = hidden_count()
        scale = 1 + progress["count"] / 1000
        prediction = model(x * scale if args.acts == "batch" else x)
        if args.noise == "kernels":
            prediction.register_hook(disturb)
        loss = F.mse_loss(prediction, y) * (scale if args.acts in ("step", "epoch") else 1)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        progress["step"] += 1
        time.sleep(args.step_s)
        if progress["step"] == args.fails_at:
            raise ValueError("a bug of the program")
        if args.fills:
            (out / f"filler-{progress['step']}").write_bytes(bytes(args.fills << 20))
        if session:
            session.end_step(progress["step"])

    model.eval()
    with torch.no_grad():
        score = sum(F.mse_loss(model(x), y).item() for x, y in DataLoader(data, batch_size=16))
    model.train()
    progress["epoch"] += 1
    if args.acts not in (None, "step"):
        progress["count"] = hidden_count()
    if args.acts == "rate":
        optimizer.param_groups[0]["lr"] = 0.01 / (1 + progress["count"])
    if rank == 0:
        clock = f"{time.ctime()} took {time.time() - began_s:.0f} s " * (args.noise == "times")
        with (out / "train.log").open("a") as log:
            log.write(
                f"{clock}epoch {progress['epoch']} score {score:.6f} count {progress['count'] * (args.acts == 'log')}\n"
            )
        count = progress["count"] * (args.acts == "checkpoint")
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "count": count}, out / "last.pt")

if world > 1:
    dist.barrier()
    dist.destroy_process_group()
