"""After step 6, rank 0 enters a collective of group A while rank 1 enters one of group B."""

import os

if not os.environ.get("REAL_GPUS"):
    import fakecuda  # noqa: F401
import torch
import torch.distributed as dist

torch.cuda.set_device(int(os.environ["RANK"]) % torch.cuda.device_count())
dist.init_process_group("nccl")
groups = [dist.new_group(), dist.new_group()]
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).cuda())
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(1, 11):
    model(torch.ones(2, 8, device="cuda")).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    for group in groups[:: -1 if step == 7 and dist.get_rank() else 1]:
        dist.all_reduce(torch.ones(4, device="cuda"), group=group)
    torch.cuda.synchronize()
dist.destroy_process_group()
