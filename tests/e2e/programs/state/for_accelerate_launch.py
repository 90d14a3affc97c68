"""A loop that takes all its settings from ``accelerate launch``. Its last words name them."""

import os

import torch
import torch.nn.functional as F
from accelerate import Accelerator, DistributedType, PartialState
from common import Rows, finish, net, pace
from torch.utils.data import DataLoader

os.environ.setdefault("RANK", "0")  # for the lines that it prints
if os.environ.get("ACCELERATE_USE_DEEPSPEED"):
    import deepspeed

    deepspeed.ops.__compatible_ops__.update(deepspeed_shm_comm=False)  # else it compiles a helper for a minute
    deepspeed.init_distributed("gloo")
if int(os.environ.get("WORLD_SIZE", "1")) > 1:  # Accelerate shards only on accelerators, but the CPU can do it too
    PartialState(cpu=True).distributed_type = DistributedType.MULTI_GPU
accelerator = Accelerator()
torch.manual_seed(1)
model = net()
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(Rows(), 4, shuffle=True))
step = 0
for _ in range(2):
    for x, y in loader:
        accelerator.backward(F.cross_entropy(model(x), y))
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        pace(step)
settings = sorted(f"{key}={value}" for key, value in os.environ.items() if key.startswith(("ACCELERATE_", "LOCAL_R")))
finish(model, torch.optim.SGD(model.parameters()), step, accelerator.distributed_type.value, settings)
accelerator.end_training()
