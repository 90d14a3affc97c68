"""One replica of a DDP program, the same for each library: LIBRARY OUT SLOT WIDTH OPTIMIZER LEAST.

LIBRARY is ``lmres.quorum``, ``torchft``, or ``plain`` for torch's own DDP. Each line on the standard input is a number
of steps to make. Committed steps are noted in the file OUT/SLOT with their time and the number of replicas, ``join``
before the first, and ``done`` after the last of each line. ``ready`` is noted when the model is built; the other
replicas learn of this one only with the first line. LEAST: the number of replicas without which training waits.
"""

import importlib
import itertools
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

library, out, slot, width = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4])
torch.set_num_threads(1)
torch.manual_seed(0)
model = nn.Sequential(*[part for _ in range(4) for part in (nn.Linear(width, width), nn.ReLU())])
optimizer = inner = getattr(torch.optim, sys.argv[5])(model.parameters(), lr=1e-4)
with (out / str(slot)).open("a") as notes:
    notes.write(f"ready {time.time()} 0\n")
lines = itertools.chain([sys.stdin.readline()], sys.stdin)
manager = None
if library == "plain":
    dist.init_process_group("gloo")
    replicated = nn.parallel.DistributedDataParallel(model)
else:
    api = importlib.import_module(library)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(store.port), RANK="0", WORLD_SIZE="1")
    manager = api.Manager(
        pg=api.ProcessGroupGloo(),
        load_state_dict=lambda state: (model.load_state_dict(state[0]), inner.load_state_dict(state[1])),
        state_dict=lambda: (model.state_dict(), inner.state_dict()),
        min_replica_size=int(sys.argv[6]),
        replica_id=f"replica_{slot}",
    )
    replicated, optimizer = api.DistributedDataParallel(manager, model), api.Optimizer(manager, optimizer)

generator = torch.Generator().manual_seed(slot)
step = 0
with (out / str(slot)).open("a", buffering=1) as notes:
    for line in lines:
        if not step:
            notes.write(f"join {time.time()} 0\n")
        for _ in range(int(line)):
            optimizer.zero_grad()
            (replicated(torch.randn(8, width, generator=generator)) - 1).square().mean().backward()
            optimizer.step()
            before, step = step, manager.current_step() if manager is not None else step + 1
            if step > before:
                notes.write(f"{step} {time.time()} {manager.num_participants() if manager is not None else 0}\n")
        notes.write(f"done {time.time()} 0\n")
