"""``generating.py SECONDS [PEAK_MB]``: in a callback, rank 0 generates text while rank 1 waits in ``torch.save``.

The model is one module with a mask, of which replay can compute nothing. The setup needs PEAK_MB for a moment.
"""

import io
import sys
import time

import torch
import torch.distributed as dist
from common import finish, pace
from torch import nn
from torch.nn.parallel import DistributedDataParallel

PAUSE_S = float(sys.argv[1])


class Masked(nn.Linear):
    def forward(self, x, mask):
        return super().forward(x * mask)


class SlowFile(io.BytesIO):
    def write(self, data):
        if not self.tell():
            time.sleep(PAUSE_S)
        return super().write(data)


def generate(model):
    end = time.monotonic() + PAUSE_S
    with torch.no_grad():
        while time.monotonic() < end:
            model(torch.zeros(1, 64), MASK)
            time.sleep(0.05)


def callback(step, model):
    if step not in (8, 60):
        return
    if dist.get_rank() == 0:
        generate(model)
    else:
        torch.save(model.state_dict(), SlowFile())


MASK = torch.arange(64) > 0
if sys.argv[2:]:
    torch.ones(int(sys.argv[2]) << 20, dtype=torch.uint8)
dist.init_process_group("gloo")
torch.manual_seed(1)
model = DistributedDataParallel(Masked(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(100 + dist.get_rank())
for step in range(1, 101):
    optimizer.zero_grad()
    model(torch.randn(2, 64), MASK).square().mean().backward()
    optimizer.step()
    callback(step, model.module)
    pace(step)
dist.barrier()
finish(model, optimizer)
dist.destroy_process_group()
