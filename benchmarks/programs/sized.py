"""A small training in which one input has a chosen size: ``sized.py CASE SIZE [OPTIONS]``.

It appends its times to ``times.jsonl``. Processor times are those of this process, and exclude the import of torch.
"""

import argparse
import importlib
import json
import os
import sys
import time
from pathlib import Path

import torch

parser = argparse.ArgumentParser()
parser.add_argument("case")
parser.add_argument("size", type=int)
parser.add_argument("--fail", action="store_true", help="raise once, after two thirds of the steps")
parser.add_argument("--pause", action="store_true", help="wait after the first step")
parser.add_argument("--steps", type=int, default=30)
arguments = parser.parse_args()
importlib.import_module("torch._dynamo")  # the first optimizer would do so
START_S = time.process_time()


def size_of(case: str) -> int:
    return arguments.size if arguments.case == case else 0


def note(what: str) -> None:
    with open("times.jsonl", "a") as file:
        times = {"at_s": time.time(), "cpu_s": time.process_time() - START_S}
        print(json.dumps({"what": what, "pid": os.getpid(), **times}), file=file)


class Samples(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return size_of("samples") or 1000

    def __getitem__(self, index: int) -> torch.Tensor:
        time.sleep(size_of("slow") / 1000)
        return torch.full((4,), index / len(self))


note("start")
texts = []
for number in range(size_of("files") + size_of("json")):
    with open(f"data/{number}.{'json' if size_of('json') else 'txt'}") as file:
        texts.append(json.load(file)["text"])
note("read")

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
model.more = torch.nn.ParameterList(torch.ones(4) for _ in range(size_of("tensors")))
optimizer = torch.optim.AdamW(model.parameters(), foreach=True)
loader = torch.utils.data.DataLoader(Samples(), batch_size=2, shuffle=True)
losses = []
for step, batch in enumerate(loader, 1):
    optimizer.zero_grad()
    loss = model(batch).pow(2).mean()
    if size_of("tensors"):
        loss = loss + torch.stack(list(model.more.parameters())).sum()
    loss.backward()
    optimizer.step()
    if step == 1:
        note("first step")
        time.sleep(600 if arguments.pause else 0)

    losses += [loss.item() + number for number in range(size_of("losses") // arguments.steps)]
    for number in range(size_of("outputs") if step % 10 == 1 else 0):
        Path(f"sample-{number}.txt").write_text(f"step {step}")
    for _ in range(size_of("print")):
        sys.stdout.write(("x" * 99 + "\n") * 1000)
    time.sleep(0.1)
    if arguments.fail and step == arguments.steps * 2 // 3 and os.environ["LMRES_GENERATION"] == "1":
        note("failure")
        raise ValueError("x" * (size_of("exception") * 1_000_000 + 1))
    if step == arguments.steps:
        break
note("end")
