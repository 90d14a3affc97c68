"""Healthy DDP training with long pauses: ``pauses.py FOLDER cpu|cuda KIND:PHASE:RANKS...``.

Each argument plants one pause of ``PAUSE_S`` seconds. Most are written inline in a function that every step calls, so
the place alone does not show that they are rare work.
"""

import ctypes
import os
import queue
import socket
import subprocess
import sys
import threading
import time
import warnings
from pathlib import Path

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "..", "state"))

import torch
import torch.distributed as dist
from common import finish, pace
from torch import nn
from torch.utils.data import DataLoader, Dataset

FOLDER, DEVICE = Path(sys.argv[1]), sys.argv[2]
if DEVICE == "cuda":
    import fakecuda  # noqa: F401
PAUSE_S = float(os.environ["PAUSE_S"])
RANK = os.environ["RANK"]
FIRST_PAUSE_STEP = 6
PAUSES = {FIRST_PAUSE_STEP + 2 * number: word.split(":") for number, word in enumerate(sys.argv[3:])}
STEPS = max(PAUSES) + 3
TASKS, RESULTS = queue.Queue(), queue.Queue()
SERVER = socket.create_server(("127.0.0.1", 0))
current_step = 0


def answer_slowly():
    while True:
        with SERVER.accept()[0] as connection:
            time.sleep(PAUSE_S)
            connection.send(b"!")


def upload_in_background():
    while True:
        TASKS.get()
        time.sleep(PAUSE_S)
        RESULTS.put(None)


def slow_compiler(graph, inputs):
    time.sleep(PAUSE_S)
    return graph.forward


def double(x):
    return 2 * x


def pause(phase, step):
    kind, planted_phase, ranks = PAUSES.get(step, ("", "", ""))
    if phase != planted_phase or (ranks == "one" and RANK != "1"):
        return
    end_s = time.monotonic() + PAUSE_S
    if kind == "computing":
        while time.monotonic() < end_s:
            sum(range(10**4))
    elif kind == "native":
        ctypes.PyDLL(None).usleep(round(PAUSE_S * 1e6))  # keeps the GIL
    elif kind == "child":
        os.system(f"sleep {PAUSE_S}")
    elif kind == "file":
        with open(slow_file(step), "rb") as file:
            file.read()
    elif kind == "socket":
        with socket.create_connection(SERVER.getsockname()) as connection:
            connection.recv(1)
    elif kind == "retry":
        while time.monotonic() < end_s:
            os.write(1, b"the download has failed; trying again\n")
            time.sleep(PAUSE_S / 16)
    elif kind == "compiler":
        torch._dynamo.reset()
        torch.compile(double, backend=slow_compiler)(torch.ones(1))
    elif kind == "thread":
        TASKS.put(None)
        RESULTS.get()
    elif kind == "sleep":
        threading.Event().wait(PAUSE_S)
    else:
        raise ValueError(kind)
    (FOLDER / f"pause-{step}-of-rank-{RANK}").write_text(f"{kind} in {phase}")


def slow_file(step):
    """Return a named pipe that another process writes to after the pause."""
    path = FOLDER / f"pipe-{step}-{RANK}"
    os.mkfifo(path)
    subprocess.run(["sh", "-c", '(sleep "$1"; exec 3>"$0"; rm "$0") &', path, str(PAUSE_S)], check=True)
    return path


class Batches(Dataset):
    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        pause("loader", index + 1)
        pause("loader_worker", index + 1)
        return torch.full((4, 8), (index + int(RANK)) / STEPS)


class Pausing(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        pause("forward", current_step)
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        pause("backward", current_step)
        return gradient


class Net(nn.Linear):
    def forward(self, x):
        return Pausing.apply(super().forward(x))


class PausingSGD(torch.optim.SGD):
    def step(self):
        pause("optimizer", current_step)
        super().step()


def main():
    global current_step
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    for target in (answer_slowly, upload_in_background):
        threading.Thread(target=target, daemon=True).start()
    torch.manual_seed(0)
    net = Net(8, 8).to(DEVICE)
    model = nn.parallel.DistributedDataParallel(net)
    optimizer = PausingSGD(model.parameters(), lr=0.01, momentum=0.9)
    has_workers = any(phase == "loader_worker" for _, phase, _ in PAUSES.values())
    for x in DataLoader(Batches(), batch_size=None, num_workers=int(has_workers)):
        current_step += 1
        loss = model(x.to(DEVICE)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        pause("callback", current_step)
        pace(current_step)
    warnings.warn("a warning of the program", stacklevel=1)
    dist.barrier()
    finish(net.cpu(), torch.optim.SGD(net.parameters()))


main()
