"""FSDP1 with SHARD_GRAD_OP. The loop evaluates after steps 0, 20 and 40, which leaves gathered parameters behind."""

import torch
import torch.distributed as dist
from fault import after_step, result
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy

dist.init_process_group("gloo")
torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Tanh(), torch.nn.Linear(8, 8))
data = torch.randn(2, 48, 4, 8)[dist.get_rank()]
device = next(net.parameters()).device
model = FullyShardedDataParallel(net, device_id=device, sharding_strategy=ShardingStrategy.SHARD_GRAD_OP)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step, x in enumerate(data):
    (model(x) - x.flip(1)).pow(2).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 20 == 0:
        with torch.no_grad():
            score = model(data[0]).mean().item()
    after_step(step + 1)
result(model, score)
dist.barrier()
dist.destroy_process_group()
