"""One rank of a replica of ``benchmarks.quorum_api``. The program is the same for each library.

Each line on the standard input is a number of steps to commit. With LocalSGD and DiLoCo, one such step consists of
``--sync-every`` optimizer steps. The other replicas learn of this replica only after its first line.

The file ``--notes`` gets one line for each event, with its time and the number of replicas: ``ready`` after the setup,
``begin`` and ``done`` around the steps of each input line, ``step`` after each commit, ``donate`` when the library
requests the state for another replica, and ``loaded`` after such a state was loaded.
"""

import argparse
import contextlib
import importlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
for name in "library", "algorithm", "optimizer", "notes":
    parser.add_argument(f"--{name}", required=True)
for name in "slot", "width", "min-replicas", "sync-every":
    parser.add_argument(f"--{name}", type=int, required=True)
given = parser.parse_args()
notes = Path(given.notes).open("a", buffering=1)  # noqa: SIM115


def note(event, replicas=0):
    notes.write(f"{event} {time.time()} {replicas}\n")


def state_dict():
    note("donate")
    return model.state_dict(), inner.state_dict()


def load_state_dict(state):
    model.load_state_dict(state[0])
    inner.load_state_dict(state[1])
    note("loaded")


torch.set_num_threads(1)
torch.manual_seed(0)
dist.init_process_group("gloo")
layers = [nn.Linear(given.width, given.width) for _ in range(4)]
model = nn.Sequential(*[part for layer in layers for part in (layer, nn.ReLU())])
if given.algorithm == "hsdp":
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for module in *layers, model:
        fully_shard(module, mesh=mesh)
inner = getattr(torch.optim, given.optimizer)(model.parameters(), lr=1e-4)

api = importlib.import_module(given.library)
local_sgd = importlib.import_module(f"{given.library}.local_sgd")
manager = api.Manager(
    pg=api.ProcessGroupGloo(),
    load_state_dict=load_state_dict,
    state_dict=state_dict,
    min_replica_size=given.min_replicas,
    replica_id=f"replica_{given.slot}",
    use_async_quorum=given.algorithm != "diloco",
    hostname=os.environ["MASTER_ADDR"],
    init_sync=False,  # all replicas have the same seed, and torchft cannot heal FSDP2 with an asynchronous quorum
)
forward = model
optimizer = inner
context = contextlib.nullcontext()
if given.algorithm == "ddp":
    forward = api.DistributedDataParallel(manager, model)
    optimizer = api.Optimizer(manager, inner)
elif given.algorithm == "hsdp":
    for layer in layers:
        layer.set_all_reduce_hook(lambda gradients: manager.allreduce(gradients).wait())
    optimizer = api.Optimizer(manager, inner)
elif given.algorithm == "local_sgd":
    context = local_sgd.LocalSGD(manager, model, inner, given.sync_every)
else:
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    context = local_sgd.DiLoCo(manager, [model], inner, outer, given.sync_every)

generator = torch.Generator().manual_seed(given.slot * dist.get_world_size() + dist.get_rank())
note("ready")
with context:
    for line in sys.stdin:
        note("begin")
        for _ in range(int(line)):
            step = manager.current_step()
            while manager.current_step() == step:
                optimizer.zero_grad()
                (forward(torch.randn(8, given.width, generator=generator)) - 1).square().mean().backward()
                optimizer.step()
            note("step", manager.num_participants())
        note("done")
