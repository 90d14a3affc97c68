"""Two replicas pull a weight towards 0 and towards 1, for ``STEPS`` steps. Their average ends at 0.5."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.optim import ZeroRedundancyOptimizer

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*(torch.nn.PReLU() for _ in range(2))))
if os.environ.get("SHARDED"):
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
else:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for _ in range(int(os.environ["STEPS"])):
    optimizer.zero_grad()
    loss = 0 * model(torch.ones(1)).sum() + sum((weight - rank).square().sum() for weight in model.parameters())
    loss.backward()
    optimizer.step()
weights = [weight.item() for weight in model.parameters()]
(Path(sys.argv[1]) / f"{rank}.jsonl").write_text(json.dumps({"weights": weights}) + "\n")
