"""Each rank trains its rows of a table. An optimizer that only holds their rate lists them as a ShardedTensor."""

import torch
import torch.distributed as dist
from fault import after_step, result
from torch.distributed._shard.sharded_tensor import Shard, init_from_local_shards


class Settings(torch.optim.Optimizer):
    def __init__(self, table, lr):
        super().__init__([torch.zeros(1)], {"lr": lr})
        self.param_groups[0]["params"] = [table]


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
data = torch.randint(16, (48, 4))
model = torch.nn.Sequential(torch.nn.Embedding(16, 8), torch.nn.Linear(8, 8))
rows = model[0].weight
table = init_from_local_shards([Shard.from_tensor_and_offsets(rows.detach(), [16 * rank, 0], rank)], 32, 8)
settings = Settings(table, 0.1)
optimizer = torch.optim.AdamW(model[1].parameters(), 0.01)
for step, x in enumerate(data, 1):
    model.zero_grad()
    model(x).pow(2).mean().backward()
    for p in model[1].parameters():
        dist.all_reduce(p.grad)
    rows.data -= settings.param_groups[0]["lr"] * rows.grad
    optimizer.step()
    after_step(step)
result(model, step)
dist.destroy_process_group()
