"""``wide.py cpu|cuda [masked]``: DDP with a state of 12 MiB, so that the ranks' own parts are small beside it."""

import sys

import torch
import torch.distributed as dist
from common import finish, pace
from torch import nn
from torch.nn.parallel import DistributedDataParallel

DEVICE = sys.argv[1]
if DEVICE == "cuda":
    import fakecuda  # noqa: F401


class Masked(nn.Linear):
    """Replay cannot generate its mask."""

    def forward(self, x, mask):
        return super().forward(x * mask)


kind, masks = (Masked, [torch.arange(1024) > 0]) if "masked" in sys.argv else (nn.Linear, [])
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
torch.manual_seed(1)
model = DistributedDataParallel(kind(1024, 1024, bias=False).to(DEVICE))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(100 + dist.get_rank())
for step in range(1, 25):
    optimizer.zero_grad()
    model(torch.randn(2, 1024).to(DEVICE), *masks).square().mean().backward()
    optimizer.step()
    pace(step)
dist.barrier()
finish(model.module.cpu(), torch.optim.SGD(model.module.parameters()))  # the parameters depend on all of the state
dist.destroy_process_group()
