"""A deterministic program that tests edit while it trains: plain DDP, or with a ``Manager`` in a dynamic world.

Each rank notes every step. A file ``hold`` keeps a new process in its setup, and a file ``stop`` ends the training.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

RATE = 0.01
SCALE = 1.0


def check(rank, step):
    pass


def make_model():
    torch.manual_seed(0)
    return torch.nn.Linear(4, 4)


def loss_of(model, rank, step):
    rows = torch.randn(8, 4, generator=torch.Generator().manual_seed(2 * step + rank))
    return (model(rows) - rows.sin()).square().mean()


def digest_of(model):
    return hashlib.sha256(repr([parameter.tolist() for parameter in model.parameters()]).encode()).hexdigest()[:12]


def note(rank, step, model):
    with open(f"{sys.argv[1]}/{rank}.jsonl", "a") as notes:
        notes.write(json.dumps({"step": step, "pid": os.getpid(), "digest": digest_of(model), "scale": SCALE}) + "\n")
    time.sleep(float(sys.argv[2]))


def train_unchanged(model, optimizer):
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    for step in range(1, 1_000_000):
        optimizer.zero_grad()
        (SCALE * loss_of(wrapped, rank, step)).backward()
        check(rank, step)
        optimizer.step()
        note(rank, step, model)
        is_over = torch.tensor(float(Path(sys.argv[1], "stop").exists()))
        dist.all_reduce(is_over)
        if is_over:
            break


def train_managed(model, inner):
    from lmres.quorum import Manager, Optimizer

    def load(state):
        model.load_state_dict(state[0])
        inner.load_state_dict(state[1])

    rank = int(os.environ["REPLICA_GROUP_ID"])
    manager = Manager(None, load, lambda: [model.state_dict(), inner.state_dict()], 2, replica_id=str(rank))
    optimizer = Optimizer(manager, inner)
    is_over = False
    while not is_over:
        optimizer.zero_grad()
        step = manager.current_step() + 1
        (SCALE * loss_of(model, rank, step)).backward()
        is_over = torch.tensor([float(Path(sys.argv[1], "stop").exists())])
        for tensor in (model.weight.grad, model.bias.grad, is_over):
            manager.allreduce(tensor).wait()
        check(rank, step)
        optimizer.step()
        note(rank, step, model)


def main():
    while Path(sys.argv[1], "hold").exists():
        time.sleep(0.05)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=0.9)
    train = train_managed if "REPLICA_GROUP_ID" in os.environ else train_unchanged
    train(model, optimizer)


if __name__ == "__main__":
    main()
