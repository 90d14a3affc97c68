"""What the programs of ``benchmarks/finish.py`` have in common: the batches, a step that mostly sleeps, the log line.

The benchmark asks for a hang or a healthy pause by creating a file with its name, so each happens once.
"""

import hashlib
import io
import os
import threading
import time
from pathlib import Path

import torch
from perceptron import BATCH, CLASSES, WIDTH
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

STEP_S = float(os.environ["TRIAL_STEP_S"])
PAUSE_S = float(os.environ["TRIAL_PAUSE_S"])
LAST_STEP = int(os.environ["TRIAL_LAST_STEP"])
REPLICAS = int(os.environ["TRIAL_REPLICAS"])
LOADER_WORKERS = int(os.environ["TRIAL_LOADER_WORKERS"])
MAX_STEPS = 100_000
SAVE_CHUNKS = 100
_METRICS_LOCK = threading.Lock()
_LOG_LOCK = threading.Lock()


def is_requested(name: str) -> bool:
    if not Path(name).exists():
        return False
    Path(name).unlink()
    return True


class Batches(Dataset):
    """The batches of all replicas for each step. They depend only on the step, so a repeated step gets the same."""

    def __getitem__(self, step: int) -> tuple[int, Tensor, Tensor]:
        if is_requested("loader"):
            time.sleep(PAUSE_S)
        generator = torch.Generator().manual_seed(step)
        rows = torch.randn(REPLICAS, BATCH, WIDTH, generator=generator)
        return step, rows, torch.randint(CLASSES, (REPLICAS, BATCH), generator=generator)


def batches_after(step: int) -> DataLoader:
    return DataLoader(Batches(), batch_size=None, sampler=range(step + 1, MAX_STEPS), num_workers=LOADER_WORKERS)


def wait_for_device() -> None:
    """Sleep in place of a GPU's work."""
    time.sleep(PAUSE_S if is_requested("step") else STEP_S)


def log_metrics() -> None:
    """Take two locks, as a logger does. For a hang, another thread takes them in the opposite order."""
    with _METRICS_LOCK:
        if is_requested("hang"):
            threading.Thread(target=_flush_metrics).start()
            while not _LOG_LOCK.locked():
                time.sleep(0.001)
        with _LOG_LOCK:
            pass


def _flush_metrics() -> None:
    with _LOG_LOCK, _METRICS_LOCK:
        pass


def save_if_requested(model: nn.Module) -> None:
    """Write the weights at the pace of slow storage."""
    if not is_requested("save"):
        return
    content = io.BytesIO()
    torch.save(model.state_dict(), content)
    chunk_size = content.tell() // SAVE_CHUNKS + 1
    content.seek(0)
    end_s = time.monotonic() + PAUSE_S
    with Path("weights.pt").open("wb") as file:
        for chunks_left in range(SAVE_CHUNKS, 0, -1):
            file.write(content.read(chunk_size))
            time.sleep(max(0.0, end_s - time.monotonic()) / chunks_left)


def report(step: int, batches: int, model: nn.Module) -> None:
    """Print that a step is complete, how many batches went into its update, and at the end the weights' digest."""
    weights = "-"
    if step == LAST_STEP:
        weights = hashlib.sha256(nn.utils.parameters_to_vector(model.parameters()).detach().numpy()).hexdigest()[:16]
    os.write(1, f"step {step} batches {batches} at {time.time()} weights {weights} pid {os.getpid()}\n".encode())
