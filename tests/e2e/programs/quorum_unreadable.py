"""A DDP program whose loop updates a checksum, whose state no snapshot can hold. It ends like ``quorum_ddp.py``.

Only the ranks in ``CHECKSUM_RANKS`` have the checksum.
"""

import hashlib
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

out, pause = Path(sys.argv[1]), float(sys.argv[2])
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
checksum = hashlib.sha256() if str(rank) in os.environ["CHECKSUM_RANKS"] else None
for step in itertools.count(1):
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().mean().backward()
    optimizer.step()
    if checksum is not None:
        checksum.update(b"a step")
    digest = hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()[:12]
    with open(out / f"{rank}.jsonl", "a") as notes:
        notes.write(json.dumps({"step": step, "pid": os.getpid(), "digest": digest}) + "\n")
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    if told:
        break
    time.sleep(pause)
