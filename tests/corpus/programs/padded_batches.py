"""DDP, a model with a buffer (every Llama has one), batches padded to their longest sample."""

import torch
import torch.distributed as dist
from fault import after_step, result

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
net = torch.nn.Linear(4, 4)
net.register_buffer("table", torch.ones(4))
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters())
for step in range(40):
    loss = model(torch.randn(8, 2 + step % (5 + 3 * rank), 4)).pow(2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    after_step(step + 1)
result(net)
dist.barrier()
dist.destroy_process_group()
