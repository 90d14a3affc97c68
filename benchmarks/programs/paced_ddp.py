"""Train the perceptron with plain DDP and paced steps, until the benchmark ends the run.

With ``--checkpoint``, rank 0 writes that file every ``--save-every`` steps, and all ranks continue from it.
``--time-save`` only prints the median seconds of such a save.
"""

import argparse
import importlib
import statistics
import timeit
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from paced import batches_after, log_metrics, report, save_if_requested, wait_for_device
from perceptron import Data, build
from torch import nn


def save(path: Path, step: int, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    torch.save((step, model.state_dict(), optimizer.state_dict()), f"{path}.new")
    Path(f"{path}.new").replace(path)


def time_save(path: Path) -> float:
    model, optimizer = build()
    Data(0).loss(model).backward()
    optimizer.step()
    return statistics.median(timeit.repeat(lambda: save(path, 1, model, optimizer), number=1, repeat=15))


def train(options: argparse.Namespace) -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model, optimizer = build()
    done = 0
    if options.checkpoint and options.checkpoint.exists():
        done, weights, moments = torch.load(options.checkpoint)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    replicated = nn.parallel.DistributedDataParallel(model)
    for step, rows, labels in batches_after(done):
        loss = nn.functional.cross_entropy(replicated(rows[rank]), labels[rank])
        wait_for_device()
        log_metrics()
        loss.backward()
        batches = importlib.import_module("lmres").session().live_replicas if options.quorum else dist.get_world_size()
        optimizer.step()
        optimizer.zero_grad()
        report(step, batches, model)
        save_if_requested(model)
        if options.checkpoint and step % options.save_every == 0 and rank == 0:
            save(options.checkpoint, step, model, optimizer)
        if options.timeout and step == done + 1:  # from the start, a short timeout would also limit the setup
            dist.distributed_c10d._set_pg_timeout(timedelta(seconds=options.timeout))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--checkpoint", type=Path)
    parser.add_argument("--save-every", type=int)
    parser.add_argument("--time-save", action="store_true")
    parser.add_argument("--timeout", type=float, help="of the collectives after the first step, in seconds")
    parser.add_argument("--quorum", action="store_true", help="ask lmres how many replicas took part in each step")
    options = parser.parse_args()
    if options.time_save:
        print(time_save(options.checkpoint))
    else:
        train(options)


if __name__ == "__main__":
    main()
