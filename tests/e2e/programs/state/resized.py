"""A program for any number of ranks: tied weights, layers with 7 and with 2 rows, a buffer, averaged weights.

Each step prints ``STATE N DIGEST`` on rank 0: whole parameters, moments and averages after N steps.
Each rank prints ``BATCH N RANK DIGEST DIGEST``, of its inputs and of its random numbers in the step after N.
"""

import argparse
import hashlib
import os
import signal
import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import bits, pace
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

WORDS, WIDTH = 7, 12

options = argparse.ArgumentParser()
options.add_argument(
    "layout",
    choices=["ddp", "fsdp2", "hsdp", "tp", "fsdp2+tp", "plain", "zero", "apart", "experts", "fsdp1", "fsdp1_inside"],
)
options.add_argument("--steps", type=int, default=12)
options.add_argument("--epochs", type=int, default=0, help="instead of steps: of 96 rows, with a DistributedSampler")
options.add_argument("--workers", type=int, default=0)
options.add_argument("--replicas", type=int, default=2, help="of hsdp")
options.add_argument("--scaled", action="store_true", help="batch and learning rate follow from the number of ranks")
options.add_argument("--one-seed", action="store_true", help="all ranks draw the same numbers")
options.add_argument("--local-averages", action="store_true", help="they are plain copies of the shards")
options.add_argument("--added", action="store_true", help="the averages are a module, which add_state names")
options.add_argument("--sharded-sums", action="store_true", help="a variable holds a DTensor, whatever the layout")
options.add_argument("--dump", default="", help="a folder for the whole tensors after each step, as N.pt")
args = options.parse_args()


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(WORDS, WIDTH)
        self.ends = nn.Embedding(WORDS, WIDTH)  # only its last row gets a gradient, so other shards have zeros
        self.up, self.down = nn.Linear(WIDTH, 24), nn.Linear(24, WIDTH)
        self.narrow, self.wide = nn.Linear(WIDTH, 2), nn.Linear(2, WIDTH)
        self.head = nn.Linear(WIDTH, WORDS)
        self.head.weight = self.embed.weight
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, words):
        self.calls += self.training
        hidden = F.dropout(self.embed(words) + self.ends(torch.tensor(WORDS - 1)), 0.1, self.training)
        return self.head(hidden + self.down(F.gelu(self.up(hidden))) + self.wide(self.narrow(hidden)))


def split_layers(model, mesh):
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    return parallelize_module(model, mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})


def parallel(model):
    """``apart``: each rank trains its own model. ``experts``: FSDP2, but each rank has one layer of its own."""
    if args.layout in ("ddp", "zero"):
        return nn.parallel.DistributedDataParallel(model)
    if args.layout in ("plain", "apart"):
        return model
    if args.layout in ("fsdp1", "fsdp1_inside"):
        flattened = FullyShardedDataParallel(model, device_id=torch.device("cpu"))
        return flattened if args.layout == "fsdp1" else nn.Sequential(flattened)
    if args.layout == "hsdp":
        shape = (args.replicas, world // args.replicas)
        return fully_shard(model, mesh=init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")))
    if args.layout == "fsdp2+tp":
        mesh = init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("shard", "tp"))
        return fully_shard(split_layers(model, mesh["tp"]), mesh=mesh["shard"])
    mesh = init_device_mesh("cpu", (world,))
    if args.layout == "tp":
        return split_layers(model, mesh)
    return fully_shard(
        model, mesh=mesh, ignored_params=set(model.up.parameters()) if args.layout == "experts" else None
    )


def digest(tensors):
    return hashlib.sha256(b"".join(map(bits, tensors))).hexdigest()[:16]


def say(line):
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def report(step):
    found = {"calls": net.calls}
    for name, each in parameters.items():
        found |= {
            name: each,
            f"{name}.grad": each.grad,
            f"{name}.average": None if args.local_averages else means[name],
        }
        found |= {f"{name}.{key}": value for key, value in sorted(optimizer.state.get(each, {}).items())}
    with torch.no_grad():
        whole = {n: t.full_tensor() if hasattr(t, "full_tensor") else t for n, t in found.items() if t is not None}
    if rank == 0:
        say(f"STATE {step} {digest(whole.values())}")
        say(f"RATE {step} {optimizer.param_groups[0]['lr']}")
        if args.dump:
            torch.save(whole, os.path.join(args.dump, f"{step}.pt"))


def batches():
    for _ in range(args.steps):
        words = torch.randint(WORDS, (rows, 5))
        yield words, words.roll(1, 1)


def held(parameter):
    return parameter.detach().to_local() if args.local_averages else parameter.detach()


if os.environ.get("HOLD_START", "0") == os.environ.get("LMRES_GENERATION"):  # these workers wait to be killed
    say("HELD")
    signal.pause()
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
rows = 24 // world if args.scaled else 4
torch.manual_seed(1)
net = Net()
model = parallel(net)
parameters = dict(net.named_parameters())
means = {name: held(each).clone() for name, each in parameters.items()}
if args.added:
    import lmres

    averages = nn.ParameterList(nn.Parameter(each, requires_grad=False) for each in means.values())
    means = dict(zip(means, averages, strict=True))
    lmres.session().add_state("averages", averages)
if args.sharded_sums:
    from torch.distributed.tensor import Shard, zeros

    sums = zeros(WORDS, device_mesh=init_device_mesh("cpu", (world,)), placements=[Shard(0)])
rate = 0.002 * world if args.scaled else 0.01
if args.layout == "zero":
    from torch.distributed.optim import ZeroRedundancyOptimizer

    optimizer = ZeroRedundancyOptimizer(parameters.values(), torch.optim.AdamW, lr=rate)
else:
    optimizer = torch.optim.AdamW(parameters.values(), lr=rate)
if args.epochs:
    texts = torch.randint(WORDS, (96, 5))
    data = TensorDataset(texts, texts.roll(1, 1))
    loader = DataLoader(data, rows, sampler=DistributedSampler(data), num_workers=args.workers)
total = args.epochs * len(loader) if args.epochs else args.steps
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total)
torch.manual_seed(100 + (0 if args.one_seed or args.layout == "tp" else rank // (1 + (args.layout == "fsdp2+tp"))))
step, losses, best = 0, 0.0, float("inf")
for epoch in range(args.epochs or 1):
    if args.epochs:
        loader.sampler.set_epoch(epoch)
    for x, y in loader if args.epochs else batches():
        loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
        assert torch.equal(x.roll(1, 1), y), "the labels belong to another batch"
        report(step)
        say(f"BATCH {step} {rank} {digest([x])} {digest([torch.rand(4)])}")
        optimizer.zero_grad()  # here, so that the gradients belong to the state
        loss.backward()
        optimizer.step()
        schedule.step()
        for name, each in parameters.items():
            means[name].lerp_(held(each), 0.25)
        if args.sharded_sums:
            sums.to_local().add_(loss.detach())
        losses += loss.item()
        everyone = [None] * world
        dist.all_gather_object(everyone, rank)
        assert everyone == list(range(world)), everyone
        step += 1
        pace(step)
    mean = torch.tensor(losses / step / world)
    dist.all_reduce(mean)
    best = min(best, mean.item())
report(step)
line = f"FINAL rank {rank} {step} {digest(getattr(each, '_local_tensor', each) for each in parameters.values())}"
if "FINAL_DIR" in os.environ:
    with open(os.path.join(os.environ["FINAL_DIR"], f"final-{rank}"), "w") as file:
        file.write(line)
say(line)
dist.barrier()
dist.destroy_process_group()
