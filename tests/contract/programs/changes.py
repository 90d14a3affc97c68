"""A program with settings on its command line, as people write them."""

import argparse
import os

import numpy as np
import torch
import torch.nn.functional as F
from common import Rows, finish, net, pace
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("--out", default="first")
parser.add_argument("--lr", type=float, default=0.01)
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--batch", type=int, default=8)
parser.add_argument("--schedule", default="none")
parser.add_argument("--saves", default="")
parser.add_argument("--compiled", action="store_true")
args = parser.parse_args()


def without_functions(state):
    return {**state, "param_groups": [{**group, "decays": None} for group in state["param_groups"]]}


torch.manual_seed(1)
model = net()
with torch.device("meta"):  # to count its operations
    torch.nn.Linear(4, 4)(torch.zeros(4)).sum()
groups = [{"params": list(model.parameters()), "decays": lambda parameter: parameter.ndim > 1}]
optimizer = torch.optim.AdamW(groups, lr=args.lr)
loader = DataLoader(torch.utils.data.Subset(Rows(), range(48)), batch_size=args.batch, shuffle=True)
schedules = {
    "none": lambda: torch.optim.lr_scheduler.ExponentialLR(optimizer, 1.0),
    "table": lambda: torch.optim.lr_scheduler.ExponentialLR(optimizer, 1.0),
    "cosine": lambda: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs * len(loader)),
    "onecycle": lambda: torch.optim.lr_scheduler.OneCycleLR(optimizer, args.lr, args.epochs * len(loader)),
}
schedule = schedules[args.schedule]()
if args.compiled:
    model = torch.compile(model, backend="eager")
os.makedirs(args.out, exist_ok=True)
first = 0
if args.saves and os.path.exists("last.pt"):
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    schedule.load_state_dict(saved["schedule"])
    if args.saves != "weights":
        optimizer.load_state_dict(saved["optimizer"])
    first = saved["epoch"]
history = torch.zeros(args.epochs)
table = np.linspace(args.lr, 0, 100) if args.schedule == "table" else None
step, total = first * len(loader), 0.0
for epoch in range(first, args.epochs):
    total = 0.0
    for x, y in loader:
        if table is not None:
            optimizer.param_groups[0]["lr"] = float(table[step])
        loss = F.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        step += 1
        total += loss.item()
        print(f"rate {step} {schedule.get_last_lr()[0]!r} {optimizer.param_groups[0]['lr']!r}")
        pace(step)
    history[epoch] = total
    if args.saves:
        weights = {name: value if args.saves == "full" else value.half() for name, value in model.state_dict().items()}
        others = {
            "optimizer": without_functions(optimizer.state_dict()),
            "schedule": schedule.state_dict(),
            "epoch": epoch + 1,
        }
        torch.save({"model": weights, **others}, "last.pt")
    if args.saves == "full":
        kept = sorted(os.listdir(args.out))
        too_many = len(kept) - 1
        for name in kept[: max(0, too_many)]:
            os.remove(os.path.join(args.out, name))
        torch.save(weights, os.path.join(args.out, f"{epoch}.pt"))
finish(model, optimizer, total)
