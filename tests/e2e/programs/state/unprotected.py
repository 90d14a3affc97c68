"""A loop that goes on while its state cannot be kept. NAN_AT: the step that makes all parameters NaN. STUCK: a rank
whose captures are lost until the file FINAL_DIR/heal exists."""

import os

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import CLASSES, FEATURES, net, pace
from torch.nn.parallel import DistributedDataParallel


def exists(name):
    return os.path.exists(os.path.join(os.environ["FINAL_DIR"], name))


if os.environ.get("STUCK") == os.environ["RANK"]:
    from lmres.gemini.client.worker import WorkerVault

    seal = WorkerVault.seal
    WorkerVault.seal = lambda self, grant, snapshot: (
        seal(self, grant, snapshot) if exists("heal") else self.discard(grant)
    )

dist.init_process_group("gloo")
torch.manual_seed(1)
model = DistributedDataParallel(net())
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
for step in range(1, 2000):
    loss = F.cross_entropy(model(torch.randn(8, FEATURES)), torch.randint(CLASSES, (8,)))
    if str(step) == os.environ.get("NAN_AT"):
        loss = loss * float("nan")
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    pace(step)
dist.destroy_process_group()
