"""A healthy training that holds many values that are not finite. Every loss is finite."""

import argparse

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import CLASSES, FEATURES, finish, pace
from torch import nn
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("--mask", choices=["setup", "after-update", "before-forward"], required=True)
parser.add_argument("--mask-from", type=int, default=1, help="the first step with the mask, unless the setup sets it")
parser.add_argument("--fsdp", action="store_true")
args = parser.parse_args()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(4, FEATURES)  # only row 0 is used
        self.body = nn.Linear(FEATURES, 16)
        self.head = nn.Linear(16, CLASSES)
        self.frozen = nn.Parameter(torch.full((4,), torch.nan), requires_grad=False)
        self.register_buffer("observed_range", torch.tensor([torch.inf, -torch.inf]))
        with torch.no_grad():
            self.table.weight[2] = torch.nan
            self.table.weight[3] = torch.inf

    def forward(self, x):
        return self.head(self.body(x + self.table(torch.tensor(0))).relu())


def forbid_last_class():
    bias = model.head.bias.data
    if not args.fsdp:
        bias[-1] = -torch.inf
    elif rank == dist.get_world_size() - 1:
        bias.to_local()[-1] = -torch.inf


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(1)
model = Model()
if args.fsdp:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    parallel = fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    parallel = DistributedDataParallel(model)
if args.mask == "setup":
    forbid_last_class()
    optimizer = torch.optim.AdamW(parallel.parameters(), lr=1e-2)
else:  # this weight decay turns the mask and its moments into NaN in each update
    optimizer = torch.optim.Adam(parallel.parameters(), lr=1e-2, weight_decay=1e-2)
scaler = torch.amp.GradScaler("cpu", init_scale=2.0**40, enabled=not args.fsdp)
for step in range(1, 71):
    drawn = torch.Generator().manual_seed(1000 * step + rank)
    x = torch.randn(8, FEATURES, generator=drawn)
    y = torch.randint(CLASSES - 1, (8,), generator=drawn)
    if args.mask == "before-forward" and step >= args.mask_from:
        forbid_last_class()
    loss = F.cross_entropy(parallel(x), y)
    loss = {5: 0 * loss, 6: loss - 100, 7: 1e32 * loss if scaler.is_enabled() else loss}.get(step, loss)
    assert loss.isfinite()
    optimizer.zero_grad()
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
    if args.mask == "after-update" and step >= args.mask_from:
        forbid_last_class()
    pace(step)
dist.barrier()
finish(model, optimizer, step, loss.item())
dist.destroy_process_group()
