"""A program with the handlers, checkpoints and last acts that real ones have."""

import argparse
import functools
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch.nn.functional as F
from common import Rows, finish, net, pace
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

options = argparse.ArgumentParser()
options.add_argument("--epochs", type=int, default=3)
options.add_argument("--handler", choices=["none", "flag", "exits", "counts"], default="none")
options.add_argument("--workers", type=int, default=0)
options.add_argument("--data", type=int, default=0)
options.add_argument("--after", choices=["nothing", "raises", "raises once", "saves"], default="nothing")
options.add_argument("--own", choices=["none", "dcp", "file", "folder", "checked"], default="none")
options.add_argument("--folder", type=Path)
args = options.parse_args()
should_stop, received = False, []


def start_thread(worker=None):
    """NumPy and pyarrow start threads when they are imported, and storage clients when they connect."""
    if "START_METHOD" in os.environ:
        threading.Thread(target=threading.Event().wait, daemon=True).start()


start_thread()


@functools.cache
def download_once():
    subprocess.run(["true"], check=True)


def collate_after_download(rows):
    download_once()
    return torch.utils.data.default_collate(rows)


def on_signal(number, frame):
    global should_stop
    os.write(1, f"rank {os.environ['RANK']} handles {signal.Signals(number).name}\n".encode())
    received.append(number)
    should_stop = args.handler == "flag"
    if args.handler == "exits":
        sys.exit(0)


def save(model, step):
    """The first workers die in their save of step TORN_AT."""
    path = args.folder / "own" / f"step_{step}"
    is_torn = str(step) == os.environ.get("TORN_AT") and os.environ["LMRES_GENERATION"] == "1"
    if args.own == "dcp":
        writer = dcp.FileSystemWriter(path)
        if is_torn:
            writer.finish = lambda *_, **__: (os.write(1, b"torn\n"), time.sleep(3600))
        dcp.save(model.state_dict(), storage_writer=writer)
    elif dist.get_rank() == 0:
        file = path.with_suffix(".pt") if args.own == "file" else path / "model.pt"
        file.parent.mkdir(parents=True, exist_ok=True)
        if args.own == "checked":  # like Transformers, which writes its configuration before it gathers the weights
            (path / "config.json").write_text("{}")
            if is_torn:
                os.write(1, b"torn\n")
                time.sleep(3600)
        torch.save(model.state_dict(), file)
        if is_torn:
            os.truncate(file, file.stat().st_size // 2)
            os.write(1, b"torn\n")
            time.sleep(3600)


def check(file):
    if not file.is_file():
        raise ValueError(f"there is no valid checkpoint at {file.parent}")


def load(model):
    if args.own == "checked":
        (args.folder / "own").mkdir(exist_ok=True)
        (args.folder / "own" / "arguments.txt").write_text(repr(args))
    found = sorted((args.folder / "own").glob("step_*"), key=lambda path: int(path.stem.partition("_")[2]))
    if found and args.own == "dcp":
        dcp.load(model.state_dict(), checkpoint_id=found[-1])
    elif found:
        file = found[-1] if args.own == "file" else found[-1] / "model.pt"
        if args.own == "checked":
            check(file)
        model.load_state_dict(torch.load(file))


def main():
    if args.handler != "none":
        for name in ("TERM", "INT", "HUP", "QUIT", "XCPU", "USR1", "USR2"):
            signal.signal(signal.Signals[f"SIG{name}"], on_signal)
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    data = Rows()
    data.x += args.data
    sampler = DistributedSampler(data, seed=3)
    context = os.environ.get("START_METHOD")
    if context == "forkserver":
        torch.multiprocessing.set_forkserver_preload(["torch.distributed.checkpoint"])
    loader = DataLoader(
        data,
        batch_size=4,
        sampler=sampler,
        num_workers=args.workers,
        multiprocessing_context=context,
        worker_init_fn=start_thread,
        collate_fn=collate_after_download if "DOWNLOADS" in os.environ else None,
    )
    model = net()
    if args.own != "none":
        load(model)
    parallel = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(parallel.parameters(), lr=1e-2)
    step = 0
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            loss = F.cross_entropy(parallel(x), y)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            pace(step)
            if args.own != "none" and step % 4 == 0:
                save(model, step)
            stops = torch.tensor(float(should_stop))
            dist.all_reduce(stops)
            if stops:
                return
    os.write(1, f"rank {dist.get_rank()} is after the loop, at {step}\n".encode())
    if args.after == "raises":
        raise ConnectionError(f"the upload has failed at {time.time()}") if dist.get_rank() else OSError("disk full")
    if args.after == "raises once" and dist.get_rank() == 0 and not (args.folder / "tried").exists():
        (args.folder / "tried").touch()
        raise ConnectionError("the upload has failed")
    if args.after == "saves" and dist.get_rank() == 0:
        torch.save(model.state_dict(), args.folder / "model.pt")
    finish(model, optimizer, step, loss.item())


if __name__ == "__main__":  # from Python 3.14 on, loader workers import this file
    main()
