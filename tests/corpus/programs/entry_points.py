"""``entry_points.py KIND``: a library, a retry loop or a thread calls ``main``."""

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
import torch.distributed as dist
from fault import after_step, result

sys.path.append(str(Path(__file__).parent / "site-packages"))
import commands

kind = sys.argv.pop(1)
step = 0


def build(seed):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    torch.manual_seed(seed)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    data = torch.randn(int(os.environ["WORLD_SIZE"]), 48, 8)[dist.get_rank()]
    return model, torch.optim.AdamW(model.parameters(), 0.01), torch.utils.data.DataLoader(data, 4, shuffle=True)


def train(model, optimizer, loader, epochs=4):
    global step
    for _ in range(epochs):
        for x in loader:
            optimizer.zero_grad()
            (model(x) - x.flip(1)).pow(2).mean().backward()
            optimizer.step()
            step += 1
            after_step(step)
    result(model, step)


def main():
    seed = int(subprocess.check_output(["echo", "3"]))  # only the setup of a resume may run a command
    dist.init_process_group("gloo")  # a second call would fail
    train(*build(seed))


def fold(seed):
    train(*build(seed), epochs=1)


def folds():
    for seed in range(4):
        fold(seed)


if kind == "library":
    commands.run(main)
elif kind == "built_before":
    built = build(3)
    commands.run(lambda: train(*built))
elif kind == "folds":
    commands.run(folds)
elif kind == "retry":
    for attempt in range(3):
        try:
            main()
            break
        except TimeoutError:
            print("attempt", attempt, "has failed")
elif kind in ("thread", "loop_in_thread"):
    thread = threading.Thread(target=main) if kind == "thread" else threading.Thread(target=train, args=build(3))
    thread.start()
    thread.join()
elif kind == "pool":
    with ThreadPoolExecutor(1) as pool:
        pool.submit(main).result()
elif kind == "thread_per_epoch":
    built = build(3)
    for _ in range(4):
        thread = threading.Thread(target=train, args=(*built, 1))
        thread.start()
        thread.join()
elif kind == "fire":
    import fire

    fire.Fire({"train": main}, ["train"])
elif kind == "click":
    import click

    click.Group(commands=[click.command("train")(main)], chain=True)(["train"])
elif kind == "typer":
    import typer

    typer.run(main)
elif kind == "hydra":
    import hydra

    sys.argv += ["--multirun", "hydra.sweep.dir=hydra"]
    hydra.main(version_base=None)(lambda config: main())()
elif kind == "absl":
    from absl import app

    app.run(lambda words: main())
