"""The built-in program of ``lmres drill``: a small, deterministic DDP training script without any recovery code.

Rank 0 prints ``step N TIME`` after each step. At the end it prints ``digest DIGEST``, which covers the parameters, the
optimizer state and the RNG state. The drill controls the script through files in ``DRILL_FOLDER``:

- ``fault-RANK`` names a fault that the rank injects once. The rank writes the time to ``fault-RANK.when``.
- ``last-step`` holds the step after which all ranks stop. If that step has passed, they stop immediately.

``DRILL_STEP_S`` is the simulated compute time per step. With ``DRILL_MODE=quorum``, every rank prints its steps, as
``step N TIME PID DIGEST``.
"""

import hashlib
import math
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

FOLDER = Path(os.environ["DRILL_FOLDER"])
STEP_S = float(os.environ["DRILL_STEP_S"])
SLEEPS_PER_STEP = math.ceil(STEP_S / 0.03)
"""A sleep elapses even while the process is stopped, so throttling a worker slows it only if its sleeps are short."""
IS_QUORUM = os.environ.get("DRILL_MODE") == "quorum"
HANG_S = 3600


def should_inject(kind: str) -> bool:
    """Return whether the drill has requested this fault on this rank. If so, consume the request."""
    file = FOLDER / f"fault-{dist.get_rank()}"
    if not file.exists() or file.read_text() != kind:
        return False
    file.unlink()
    file.with_suffix(".when").write_text(str(time.time()))
    return True


def is_last_step(step: int) -> bool:
    """Return whether to stop after this step. The ranks vote, because they may see the file at different times."""
    if should_inject("skip_collective"):
        return False
    file = FOLDER / "last-step"
    votes = torch.zeros(5 if should_inject("other_shape") else 3)
    votes[0] = file.exists() and step >= int(file.read_text())
    dist.all_reduce(votes)
    return bool(votes[0].item() > 0)


class Rows(TensorDataset):  # type: ignore[misc]
    """A dataset that hangs when the ``hang_in_loader`` fault is requested."""

    def __getitem__(self, index: int) -> object:
        if should_inject("hang_in_loader"):
            time.sleep(HANG_S)
        return super().__getitem__(index)


class Net(nn.Module):  # type: ignore[misc]
    """A two-layer classifier with dropout, which sleeps to simulate compute time."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(32, 64)
        self.drop = nn.Dropout(0.1)
        self.outer = nn.Linear(64, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for _ in range(SLEEPS_PER_STEP):
            time.sleep(STEP_S / SLEEPS_PER_STEP)
        return self.outer(self.drop(self.inner(x).relu()))


def flip_bit(tensor: torch.Tensor) -> None:
    """Flip a bit in the upper half of the mantissa."""
    with torch.no_grad():
        tensor.view(-1)[:1].view(torch.int32).bitwise_xor_(1 << 18)


def perturb_output(module: nn.Module, inputs: object, output: torch.Tensor) -> torch.Tensor:
    return output * (1 + 2**-8)


def with_nan_if_requested(loss: torch.Tensor) -> torch.Tensor:
    if should_inject("nan"):
        return loss * torch.nan
    return loss


def inject_requested_faults(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    weight = model.module.inner.weight
    if should_inject("exception"):
        raise ValueError("exception injected by lmres drill")
    if should_inject("out_of_memory"):
        bytearray(1 << 62)
    if should_inject("hang"):
        time.sleep(HANG_S)
    if should_inject("hang_in_c"):
        sum(range(10**15))
    if should_inject("hang_in_save"):
        pipe = FOLDER / f"pipe-{os.getpid()}"
        os.mkfifo(pipe)
        torch.save(model.state_dict(), pipe)  # no process reads the pipe, so this blocks
    if should_inject("flip_bit"):
        flip_bit(weight)
    if should_inject("flip_moment"):
        flip_bit(optimizer.state[weight]["exp_avg"])
    if should_inject("wrong_layer"):
        model.module.outer.register_forward_hook(perturb_output)


def state_tensors(model: nn.Module, optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    optimizer_tensors = [tensor for state in optimizer.state.values() for tensor in state.values()]
    return [tensor.detach().reshape(-1) for tensor in [*model.parameters(), *optimizer_tensors]]


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(7)
    data = Rows(torch.randn(640, 32), torch.randint(4, (640,)))
    sampler = DistributedSampler(data, seed=3)
    loader = DataLoader(data, batch_size=16, sampler=sampler, drop_last=True)
    model = DistributedDataParallel(Net())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 100)
    torch.manual_seed(11 + rank)

    step = 0
    epoch = 0
    is_done = False
    while not is_done:
        sampler.set_epoch(epoch)
        for inputs, labels in loader:
            loss = nn.functional.cross_entropy(model(inputs), labels)
            with_nan_if_requested(loss).backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            step += 1
            if IS_QUORUM:  # one write, because the workers of a node share their output
                bits = torch.cat(state_tensors(model, optimizer)).view(torch.int32)
                checksum = (bits * torch.arange(1, len(bits) + 1)).sum().item() % 2**64  # cheap enough for each step
                print(f"step {step} {time.time()} {os.getpid()} {checksum:016x}\n", end="", flush=True)
            elif rank == 0:
                print("step", step, time.time(), flush=True)
            inject_requested_faults(model, optimizer)
            is_done = is_last_step(step)
            if is_done:
                break
        epoch += 1

    if rank == 0:
        digest = hashlib.sha256()
        for tensor in [torch.get_rng_state(), *state_tensors(model, optimizer)]:
            digest.update(bytes(tensor.view(torch.uint8).tolist()))  # works without NumPy
        print("digest", digest.hexdigest()[:16], flush=True)
    dist.barrier()  # otherwise a rank that exits early breaks its peers' connections
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
