"""FSDP1 with HYBRID_SHARD and two replicas. The ranks' flat parameters have equal shapes, and the first unit is frozen
at zero, so even its values are equal on all ranks. It evaluates after steps 1, 6, 11 and 16."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import CLASSES, FEATURES, finish, pace
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

dist.init_process_group("gloo")
torch.manual_seed(1)
net = nn.Sequential(nn.PReLU(FEATURES, 0), nn.Linear(FEATURES, 7), nn.GELU(), nn.Dropout(0.1), nn.Linear(7, CLASSES))
net[0].requires_grad_(False)
model = FullyShardedDataParallel(
    net,
    device_id=torch.device("cpu"),
    device_mesh=init_device_mesh("cpu", (2, dist.get_world_size() // 2)),
    sharding_strategy=ShardingStrategy.HYBRID_SHARD,
    auto_wrap_policy=ModuleWrapPolicy({nn.PReLU, nn.Linear}),
)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
torch.manual_seed(100 + dist.get_rank())
for step in range(1, 21):
    x, y = torch.randn(8, FEATURES), torch.randint(CLASSES, (8,))
    F.cross_entropy(model(x), y).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 5 == 1:
        with torch.no_grad():
            score = model(x).mean().item()
    pace(step)
dist.barrier()
finish(model, optimizer, step, score)
dist.destroy_process_group()
