"""``communication_hooks.py KIND``: a DDP communication hook has a state, which no variable of the program holds."""

import sys

import torch
import torch.distributed as dist
from fault import after_step, result
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager


def with_error_feedback(errors, bucket):
    """Send rounded gradients, and add what the rounding has lost to the next ones."""
    for parameter, gradient in zip(bucket.parameters(), bucket.gradients()):
        exact = gradient + errors.get(parameter, 0)
        gradient.copy_(exact.round(decimals=1))
        errors[parameter] = exact - gradient
    return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(lambda done: done.value()[0])


dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(dist.get_world_size(), 48, 4, 16)[dist.get_rank()]
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Linear(16, 16)))
averager = None
if sys.argv[1] == "power_sgd":
    model.register_comm_hook(powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=4), powerSGD_hook.powerSGD_hook)
elif sys.argv[1] == "local_sgd":
    alone = dist.new_subgroups(1)[0]
    model.register_comm_hook(
        post_localSGD_hook.PostLocalSGDState(None, alone, 6), post_localSGD_hook.post_localSGD_hook
    )
    averager = PeriodicModelAverager(period=4, warmup_steps=6)
else:
    model.register_comm_hook({}, with_error_feedback)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step, x in enumerate(data, 1):
    optimizer.zero_grad()
    (model(x) - x.flip(1)).pow(2).mean().backward()
    optimizer.step()
    if averager is not None:
        averager.average_parameters(model.parameters())
    after_step(step)
result(model, step)
