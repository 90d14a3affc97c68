"""A tiny DDP program. Knows nothing of lmres. Prints a line a step; faults are planted through its environment."""

import contextlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

STEPS = int(os.environ.get("STEPS", "40"))
STEP_S = float(os.environ.get("STEP_S", "0.1"))


def fault(name: str, step: int) -> bool:
    """PLANT_<name>=RANK:STEP, optionally :GENERATIONS (how many generations it strikes in, default 1)."""
    value = os.environ.get(f"PLANT_{name}")
    if value is None:
        return False
    rank, at, *limit = (int(part) for part in value.split(":"))
    seen = int(os.environ.get("LMRES_GENERATION", "1"))
    return rank == dist.get_rank() and at == step and seen <= (limit[0] if limit else 1)


def is_last(step: int) -> bool:
    """Once STOP_FILE exists, rank 0 names the next step as the last. That step's all-reduce orders it for all ranks."""
    if "STOP_FILE" not in os.environ or not os.path.exists(os.environ["STOP_FILE"]):
        return False
    stop = Path(os.environ["STOP_FILE"])
    if dist.get_rank() == 0 and not any(stop.parent.glob("last-step-*")):
        stop.with_name(f"last-step-{step + 1}").touch()
    return stop.with_name(f"last-step-{step}").exists()


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    where = [os.environ.get(name, "-") for name in ("LMRES_GENERATION", "TORCHELASTIC_RESTART_COUNT")]
    print("start", *where, rank, os.environ["MASTER_PORT"], os.environ["MASTER_ADDR"], flush=True)
    if "OWN_STORE" in os.environ:
        address = os.environ["MASTER_ADDR"]
        dist.TCPStore(address, int(os.environ["OWN_STORE"]), dist.get_world_size(), rank == 0)
        print("own store at", address, flush=True)
    torch.manual_seed(1)
    model = DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step in range(1, STEPS + 1):
        if fault("RAISE", step):
            raise ValueError(f"planted at step {step}")
        if fault("EXIT", step):
            os._exit(7)
        loss = model(torch.ones(4, 8) * (1 + step % 5)).square().mean()  # stays finite, however long it runs
        if rank == 0 and os.path.exists(os.environ.get("NAN_FILE", "")):
            os.remove(os.environ["NAN_FILE"])
            loss = loss * torch.nan
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if rank == 0:
            print(f"step {step}", *([time.time()] if "STAMP" in os.environ else []), flush=True)
        time.sleep(STEP_S)
        if is_last(step):
            break
    time.sleep(float(os.environ.get("LAST_S", "0")) * rank)
    if fault("LATE", STEPS):
        with contextlib.suppress(RuntimeError):
            dist.barrier()  # fails when another rank is done and closes its connections
        os._exit(9)
    dist.destroy_process_group()
    print(f"rank {rank} done", flush=True)


if __name__ == "__main__":
    main()
