"""The loss becomes NaN on all ranks in step 9, and the program does not notice."""

import torch
import torch.distributed as dist
from common import FEATURES, net, pace
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(1)
model = DistributedDataParallel(net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 21):
    loss = model(torch.randn(4, FEATURES)).square().mean() * (float("nan") if step == 9 else 1.0)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    pace(step)
dist.barrier()
dist.destroy_process_group()
