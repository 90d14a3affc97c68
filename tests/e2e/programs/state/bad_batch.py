"""A training in which some batches of the last rank give NaN. It has buffers, a schedule and dropout."""

import argparse
import copy
import os
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import CLASSES, FEATURES, finish, net, pace
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=60)
parser.add_argument("--nan", type=int, nargs="*", default=[], help="the steps with such a batch")
parser.add_argument("--rank", type=int, default=-1, help="the rank that gets them. DDP spreads the buffers of rank 0")
parser.add_argument("--once", type=Path, help="a folder for marks: each of them is bad only the first time")
parser.add_argument("--nan-once", nargs=2, help="one more step that is bad only the first time, and a folder")
parser.add_argument("--gradient", type=float, help="the loss is finite, and one gradient has this value")
parser.add_argument("--in-loss", action="store_true", help="the forward is finite, and the loss is not")
parser.add_argument("--rare", action="store_true", help="that gradient is of a value that is used ten steps later")
parser.add_argument("--leave-out", type=int, nargs="*", default=[], help="the steps in which it makes no update")
parser.add_argument("--mends", choices=["skip", "reload", "scaler"], help="how it deals with them by itself")
parser.add_argument("--saves", type=Path, help="a checkpoint that it writes every 10 steps, and continues from")
parser.add_argument("--mask", action="store_true", help="a frozen parameter is infinite on purpose")
parser.add_argument("--reloads-every", type=int, default=10, help="the steps of an epoch, with --mends reload")
parser.add_argument("--raises", action="store_true", help="NaN in its parameters raises, as in a distribution")
parser.add_argument("--fsdp", action="store_true")
args = parser.parse_args()


def is_first_time(folder, step):
    mark = Path(folder, f"bad-{step}")
    is_first = not mark.exists()
    mark.touch()
    return is_first


def is_bad(step):
    if args.nan_once and step == int(args.nan_once[0]) and rank == 0:
        return is_first_time(args.nan_once[1], step)
    if step not in args.nan or rank != args.rank % dist.get_world_size():
        return False
    return args.once is None or is_first_time(args.once, step)


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(1)
model = net()
if args.rare:
    model.rare = torch.nn.Parameter(torch.zeros(1000))
if args.mask:
    model.mask = torch.nn.Parameter(torch.full((4,), -torch.inf), requires_grad=False)
if args.fsdp:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    parallel = fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    parallel = DistributedDataParallel(model)
optimizer = torch.optim.AdamW(parallel.parameters(), lr=1e-2)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)
scaler = torch.amp.GradScaler("cpu", enabled=args.mends == "scaler", growth_interval=20)
start, kept = 0, None
if args.saves is not None and args.saves.exists():
    start, *states = torch.load(args.saves)
    for each, state in zip((model, optimizer, schedule), states, strict=True):
        each.load_state_dict(state)
for step in range(start + 1, args.steps + 1):
    drawn = torch.Generator().manual_seed(1000 * step + rank)
    x, y = torch.randn(8, FEATURES, generator=drawn), torch.randint(CLASSES, (8,), generator=drawn)
    bad = is_bad(step)
    if args.raises:
        torch.distributions.Categorical(logits=model[0].weight)
    if bad and not (args.gradient or args.in_loss):
        x[0, 0] = float("nan")
    buffers = [each.clone() for each in model.buffers()]
    loss = F.cross_entropy(parallel(x), y) * (torch.nan if bad and args.in_loss else 1)
    if args.rare:
        loss = loss + model.rare[step % 10] ** 2
    optimizer.zero_grad()
    scaler.scale(loss).backward()
    if args.gradient and step in args.nan:
        gradient = model.rare.grad if args.rare else model[0].weight.grad[0]
        gradient[step % 10 * args.rare] += args.gradient if bad else 0.0
        dist.all_reduce(gradient.mul_(1 / dist.get_world_size()))
    is_finite = args.mends != "skip" or all(each.grad.isfinite().all() for each in model.parameters())
    if step not in args.leave_out and is_finite:
        scaler.step(optimizer)
        scaler.update()
    else:
        for buffer, before in zip(model.buffers(), buffers, strict=True):
            buffer.copy_(before)
    schedule.step()
    if args.mends == "reload" and step % args.reloads_every == 0:
        if all(each.isfinite().all() for each in model.parameters()):
            kept = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        else:
            model.load_state_dict(kept[0])
            optimizer.load_state_dict(copy.deepcopy(kept[1]))
    if args.saves is not None and step % 10 == 0 and rank == 0:
        torch.save((step, model.state_dict(), optimizer.state_dict(), schedule.state_dict()), f"{args.saves}.new")
        os.replace(f"{args.saves}.new", args.saves)
    pace(step)
dist.barrier()
finish(model, optimizer, step, schedule.get_last_lr())
dist.destroy_process_group()
