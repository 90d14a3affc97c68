"""A DDP program whose ranks select their samples by themselves, in the way that ``SAMPLES`` names. An epoch has ten
steps, in which the ranks use each sample once. Each rank also keeps its own best value. It ends like ``quorum_ddp.py``.
"""

import hashlib
import itertools
import json
import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

out, pause = Path(sys.argv[1]), float(sys.argv[2])
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(4, 1)))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
STEPS, BATCH = 10, 4
COUNT = STEPS * BATCH * world
data = torch.randn(COUNT, 4)
progress = {"step": 0, "best": None}


def train(samples):
    optimizer.zero_grad()
    model(data[samples]).square().mean().backward()
    optimizer.step()
    progress["step"] += 1
    if progress["step"] == 18:
        progress["best"] = 100 + rank
    elif progress["step"] > 18 and rank == 0:
        progress["best"] = 100 - progress["step"]
    digest = hashlib.sha256(model.module[1].weight.detach().numpy().tobytes()).hexdigest()[:12]
    with open(out / f"{rank}.jsonl", "a") as notes:
        note = {**progress, "pid": os.getpid(), "digest": digest, "samples": [int(each) for each in samples]}
        notes.write(json.dumps(note) + "\n")
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    time.sleep(pause)
    return bool(told)


def shuffled_in_place():
    """Each epoch's order depends on all earlier ones."""
    order, chance = list(range(COUNT)), random.Random(0)
    for _ in itertools.count():
        chance.shuffle(order)
        mine = order[rank::world]
        for start in range(0, len(mine), BATCH):
            if train(mine[start : start + BATCH]):
                return


def global_generator():
    """The dropout draws from the generator that shuffles."""
    for _ in itertools.count():
        for batch in torch.randperm(COUNT)[rank::world].split(BATCH):
            if train(batch):
                return


def own_files():
    """The items of the outermost loop are the rank's own."""
    files = [f"{epoch}-{part}" for epoch in range(1000) for part in range(world)]
    for name in files[rank::world]:
        epoch, part = map(int, name.split("-"))
        rows = random.Random(epoch).sample(range(COUNT), COUNT)[part::world]
        for start in range(0, len(rows), BATCH):
            if train(rows[start : start + BATCH]):
                return


def position():
    cursor = rank * BATCH
    while True:
        if train(list(range(cursor, cursor + BATCH))):
            return
        cursor = (cursor + world * BATCH) % COUNT


def single_loop():
    """No replica can compute the samples without running the step that does."""
    for step in itertools.count():
        if step % STEPS == 0:
            mine = random.Random(step).sample(range(COUNT), COUNT)[rank::world]
        if train(mine[step % STEPS * BATCH :][:BATCH]):
            return


globals()[os.environ["SAMPLES"]]()
