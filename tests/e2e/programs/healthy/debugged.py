"""``debugged.py REPORT``: train with DDP under a debugger and under profilers, and write down what each has shown."""

import cProfile
import io
import json
import os
import pdb
import pstats
import re
import sys
from contextlib import redirect_stdout
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

COMMANDS = "p step\nnext\nnext\nnext\np step\ncontinue\n"
LAST_STEP = 24


def loss_of(model, step):
    return model(torch.full((2, 4), step / 10)).square().mean()


def debug(model, optimizer):
    for step in range(1, 7):
        if step in (1, 4):
            breakpoint()
        loss_of(model, step).backward()
        optimizer.step()
        if step in (2, 5):
            pdb.set_trace()
        if step == 6:
            dist.breakpoint()
        optimizer.zero_grad()


def train(model, optimizer, steps, after_step=lambda: None):
    for step in steps:
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()
        after_step()


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(4, 4), nn.Tanh()))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    report = {}

    sys.stdin = io.StringIO(COMMANDS * 4)
    keyboard, typing = os.pipe()  # torch's debugger opens the standard input again
    os.write(typing, b"up\np step\ncontinue\n")
    os.dup2(keyboard, 0)
    with redirect_stdout(io.StringIO()) as shown:
        debug(model, optimizer)
    report["pdb"] = shown.getvalue()

    with cProfile.Profile() as profile:
        train(model, optimizer, range(7, 11))
    calls = pstats.Stats(profile).stats.items()
    report["cProfile"] = sorted((name, numbers[0]) for (file, _, name), numbers in calls if file == __file__)

    def note(profiler):
        names = (each.name for each in profiler.events())
        report["torch.profiler"].append(sorted(filter(re.compile(r"nn\.Module|.*: loss_of").match, names)))

    report["torch.profiler"] = []
    with torch.profiler.profile():  # torch misreads the name of a module that is imported while it records stacks
        pass
    schedule = torch.profiler.schedule(wait=1, warmup=1, active=2, repeat=2)
    with torch.profiler.profile(schedule=schedule, with_stack=True, on_trace_ready=note) as profiler:
        train(model, optimizer, range(11, 19), profiler.step)

    train(model, optimizer, range(19, LAST_STEP + 1))
    report["weights"] = model.module[0].weight.tolist()
    if dist.get_rank() == 0:
        Path(sys.argv[1]).write_text(json.dumps(report))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
