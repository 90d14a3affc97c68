"""The loss is NaN from step 12 on. The program stops early, and exports its ``best`` weights or its ``last`` ones.

With ``NAN_NODE``, only that node has the NaN, and the program does not look at its loss.
"""

import copy
import os
import sys

import torch
import torch.distributed as dist
from common import CLASSES, FEATURES, finish, net, pace
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(7)
model = DistributedDataParallel(net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
is_bad_node = len(sys.argv) > 1 or os.environ.get("NAN_NODE", "") == os.environ.get("LMRES_NODE_ID")
best = None
torch.manual_seed(dist.get_rank())
for step in range(1, 31):
    loss = torch.nn.functional.cross_entropy(model(torch.randn(8, FEATURES)), torch.randint(CLASSES, (8,)))
    if step >= 12 and is_bad_node:
        loss = loss * float("nan")
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    pace(step)
    if step % 5 == 0 and len(sys.argv) > 1:
        if not loss.isfinite():
            break
        best = copy.deepcopy(model.module.state_dict())
if len(sys.argv) > 1:
    exported = net()
    exported.load_state_dict(best if sys.argv[1] == "best" else model.module.state_dict())
    torch.save(exported.state_dict(), os.path.join(os.environ["FINAL_DIR"], f"export-{dist.get_rank()}.pt"))
else:
    finish(model, optimizer)
dist.destroy_process_group()
