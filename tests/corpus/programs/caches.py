"""Caches that the loop fills once and then relies on. The first argument:

* ``average``: an average of the weights is updated through the tensors of a ``state_dict`` that is taken in step 1.
* ``late_average``: the averaged model and that ``state_dict`` are only made in step 3.
* ``sharded_average``, ``local_average``: the models are sharded, and the cache has DTensors or their local shards.
* ``constants``: tensors are cached under their own bytes, or under a long text, before the first forward pass.
"""

import copy
import sys
from collections import OrderedDict

import torch
import torch.distributed as dist
from fault import after_step, digest, result
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

FORM = sys.argv[1]
IS_SHARDED = FORM in ("sharded_average", "local_average")
CACHED_AT = 1 if FORM == "average" else 3
constants = OrderedDict()


def constant(values, key):
    constants.setdefault(key, values)
    constants.move_to_end(key)
    return constants[key]


def augment(x, step):
    """Later steps use the entries in another order than the first one does."""
    for number in range(4)[:: 1 if step == 1 else -1]:
        scale = torch.linspace(1, 1.1 + number / 10, 32)
        raw = scale.numpy().tobytes()
        x = x * constant(scale, (scale.shape, raw)) + constant(scale / 8, raw) - constant(scale / 9, raw.hex() * 5)
    return x


def tensors_of(module):
    tensors = list(module.state_dict().values())
    return [tensor.to_local() for tensor in tensors] if FORM == "local_average" else tensors


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(32, 8), nn.Tanh(), nn.Linear(8, 1))
average = None if FORM == "late_average" else copy.deepcopy(model).requires_grad_(False)
if IS_SHARDED:
    dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    fully_shard(model, mesh=mesh)
    fully_shard(average, mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
pairs = []

for step in range(1, 41):
    x = torch.randn(4, 32)
    if FORM == "constants":
        x = augment(x, step)
    optimizer.zero_grad()
    (model(x) - x[:, :1]).pow(2).mean().backward()
    optimizer.step()

    if step == CACHED_AT and FORM != "constants":
        average = average or copy.deepcopy(model).requires_grad_(False)
        pairs = list(zip(tensors_of(average), tensors_of(model), strict=True))
    for averaged, current in pairs:
        averaged.lerp_(current, 0.1)
    after_step(step)

result(model, digest(average.parameters()), len(constants), digest(constants.values()))
