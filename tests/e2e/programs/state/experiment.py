"""A training that takes its settings from the environment, from ``settings.json`` and from its arguments.

Its results go to the folder ``$OUT``. Files in the working directory plant failures, so that they are no settings:

- ``kill-$OUT``: the last rank kills itself, once the run has a snapshot.
- ``stop-$OUT``: at the same moment, the agent gets SIGTERM instead.
"""

import argparse
import json
import os
import signal
import time
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Rows, finish, net

STEPS = 40


def fail_if_planted(out, step):
    """Slow down until the events of this agent show a snapshot, and fail then."""
    planted = [path for path in (Path(f"kill-{out}"), Path(f"stop-{out}")) if path.exists()]
    if not planted or dist.get_rank() != dist.get_world_size() - 1:
        return
    events = Path(os.environ["LMRES_STATE_DIR"], "events.jsonl").read_text().rpartition("generation_started")[2]
    time.sleep(0.3)
    if step < 12 or "checkpoint_captured" not in events:
        return
    planted[0].unlink()
    if planted[0].name.startswith("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
    psutil.Process(int(Path(os.environ["LMRES_STATE_DIR"], "agent.lock").read_text())).terminate()
    time.sleep(2)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--rate", type=float, default=0.01)
    parser.add_argument("--name", default="")
    parser.add_argument("--store", help="HOST:PORT for the process group and for a TCPStore")
    parser.add_argument("--own-checkpoint", action="store_true")
    args = parser.parse_args()
    out = Path(os.environ.get("OUT", "out"))
    out.mkdir(exist_ok=True)
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    dist.init_process_group("gloo", init_method=args.store and f"tcp://{args.store}", rank=rank, world_size=size)
    if args.store:
        host, port = args.store.split(":")
        store = dist.TCPStore(host, int(port), is_master=rank == 0)
        store.set(f"rank {rank}", "here")
        store.wait([f"rank {each}" for each in range(size)])
    settings = json.loads(Path("settings.json").read_text()) if Path("settings.json").exists() else {}
    settings |= {name[3:].lower(): float(value) for name, value in os.environ.items() if name.startswith("HP_")}
    torch.manual_seed(int(os.environ.get("SEED", "1")))
    layers = net(dropout=settings.get("dropout", 0.2))
    if Path("pretrained.pt").exists():
        layers.load_state_dict(torch.load(os.environ.get("PRETRAINED", "pretrained.pt")))
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.rate)
    first = 0
    if args.own_checkpoint and (out / "last.pt").exists():
        first, weights, moments = torch.load(out / "last.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    data = Rows(64)
    for step in range(first + 1, STEPS + 1):
        rows = torch.randint(64, (size, 8))[rank]
        F.cross_entropy(model(data.x[rows]), data.y[rows]).backward()
        optimizer.step()
        optimizer.zero_grad()
        os.write(1, f"{out} rank {rank} step {step}\n".encode())
        if args.own_checkpoint and rank == 0 and step % 5 == 0:
            torch.save((step, model.state_dict(), optimizer.state_dict()), out / "last.pt")
        fail_if_planted(out, step)
    os.environ["FINAL_DIR"] = str(out)
    finish(layers, optimizer, size, os.environ["ROLE_RANK"], os.environ["ROLE_WORLD_SIZE"])
    dist.barrier()
    dist.destroy_process_group()


main()
