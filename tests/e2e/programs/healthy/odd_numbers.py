"""Healthy DDP training with numbers that are odd but valid: ``odd_numbers.py FOLDER ODDITY...``."""

import math
import os
import sys
from pathlib import Path

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "..", "state"))

import torch
import torch.distributed as dist
from common import finish, pace
from torch import nn

FOLDER, ODDITIES = Path(sys.argv[1]), set(sys.argv[2:])
STEPS = 60


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden = nn.Linear(8, 8)
        self.head = nn.Linear(8, 4)
        self.register_buffer("smallest_seen", torch.tensor(math.inf if "infinite_buffer" in ODDITIES else 0.0))
        self.register_buffer("not_measured", torch.tensor(math.nan if "nan_buffer" in ODDITIES else 0.0))
        self.mask = nn.Parameter(torch.zeros(4), requires_grad=False)

    def forward(self, x):
        return self.head(self.hidden(x).tanh()) + self.mask


def odd_loss(loss, step):
    if "zero_loss" in ODDITIES and 20 <= step < 30:
        return 0 * loss
    if "negative_loss" in ODDITIES:
        return loss - 1.2
    if "huge_loss" in ODDITIES:
        return loss + 1e30
    if "tiny_loss" in ODDITIES:
        return 1e-40 * loss
    return loss


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    net = Net()
    with torch.no_grad():
        if "frozen_mask" in ODDITIES:
            net.mask[2] = -math.inf
        if "bias_in_setup" in ODDITIES:
            net.head.bias[3] = -math.inf
    model = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127, growth_interval=5, enabled="overflow" in ODDITIES)
    torch.manual_seed(dist.get_rank())
    for step in range(1, STEPS + 1):
        x = torch.randn(16, 8)
        loss = odd_loss(nn.functional.cross_entropy(model(x), (x[:, 0] > 0).long()), step)
        is_bad_batch = "skipped_nan_batch" in ODDITIES and step % 10 == 0
        scaler.scale(loss * math.nan if is_bad_batch else loss).backward()
        if not is_bad_batch:
            scaler.step(optimizer)
            scaler.update()
        optimizer.zero_grad()
        if "bias_after_update" in ODDITIES:
            net.head.bias.data[3] = -math.inf
        if step % 20 == 0 and dist.get_rank() == 0:
            (FOLDER / f"loss-{step}").write_text(repr(loss.item()))
        pace(step)
    dist.barrier()
    finish(net, optimizer)


main()
