"""A small transformer in one of torch's layouts for several ranks, which the first argument names.

``zero``: DDP with ``ZeroRedundancyOptimizer``. ``zero_overlap``: the same, with the update inside the backward pass,
which needs NCCL.
``1f1b``, ``zero_bubble``: pipeline schedules; the second has two stages on each rank.
``sequence``: tensor and sequence parallelism. ``experts``: one expert on each rank, reached through all-to-all.
``context``: context parallelism, with each rank's part of the sequence.
"""

import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from fault import after_step, result
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

layout = sys.argv[1]
dist.init_process_group("gloo")
rank, world_size = dist.get_rank(), dist.get_world_size()
BATCH, LENGTH, WIDTH, HEAD = 8, 8, 16, 8


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.first_norm, self.second_norm = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.query, self.key, self.value, self.out = (nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 32), nn.GELU(), nn.Linear(32, WIDTH))

    def forward(self, x):
        normed = self.first_norm(x)
        heads = (
            layer(normed).unflatten(-1, (-1, HEAD)).transpose(1, 2) for layer in (self.query, self.key, self.value)
        )
        x = x + self.out(F.scaled_dot_product_attention(*heads).transpose(1, 2).flatten(2))
        return x + F.dropout(self.mlp(self.second_norm(x)), 0.1)


class Experts(nn.Module):
    """Routes each token to the expert of one rank. A buffer that is not saved balances the load."""

    def __init__(self, expert):
        super().__init__()
        self.router, self.expert = nn.Linear(WIDTH, world_size), expert
        self.register_buffer("balance", torch.zeros(world_size), persistent=False)

    def forward(self, x):
        from torch.distributed.nn.functional import all_to_all_single

        tokens = x.flatten(0, 1)
        scores = self.router(tokens).softmax(-1)
        chosen = (scores + self.balance).argmax(-1)
        order = chosen.argsort(stable=True)
        counts = chosen.bincount(minlength=world_size)
        self.balance -= 0.01 * (counts - counts.float().mean()).sign()
        incoming = torch.empty_like(counts)
        dist.all_to_all_single(incoming, counts)

        sent, received = counts.tolist(), incoming.tolist()
        inputs = all_to_all_single(tokens.new_empty(sum(received), WIDTH), tokens[order], received, sent)
        outputs = all_to_all_single(torch.empty_like(tokens), self.expert(inputs), sent, received)
        return (outputs[order.argsort()] * scores.gather(1, chosen[:, None])).view_as(x)


def plain_step(x):
    loss = F.mse_loss(model(x), x.flip(1))
    loss.backward()


def average_gradients(parameters):
    for parameter in parameters:
        dist.all_reduce(parameter.grad.div_(world_size))


torch.manual_seed(0)
model = nn.Sequential(*(Block() for _ in range(4 if layout == "zero_bubble" else 2)))
device = next(model.parameters()).device
data = torch.randn(world_size, 24, BATCH, LENGTH, WIDTH)[0 if layout in ("1f1b", "zero_bubble", "context") else rank]
optimizer = None
compute_gradients = plain_step

if layout in ("zero", "zero_overlap"):
    from torch.distributed.algorithms.ddp_comm_hooks.ddp_zero_hook import hook_with_zero_step
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DistributedDataParallel(model)
    overlaps = layout == "zero_overlap"
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, overlap_with_ddp=overlaps, lr=1e-2)
    if overlaps:
        model.register_comm_hook(None, hook_with_zero_step(allreduce_hook, model, optimizer))

elif layout in ("1f1b", "zero_bubble"):
    from torch.distributed import pipelining

    stages = [pipelining.PipelineStage(model[i], i, len(model), device) for i in range(rank, len(model), world_size)]
    model = nn.ModuleList(stage.submod for stage in stages)
    if layout == "1f1b":
        pipeline = pipelining.Schedule1F1B(stages[0], 4, F.mse_loss)
    else:
        pipeline = pipelining.ScheduleInterleavedZeroBubble(stages, 4, F.mse_loss)

    def compute_gradients(x):
        if rank == 0:
            pipeline.step(x.to(device))
        else:
            pipeline.step(target=x.flip(1).to(device))

elif layout == "sequence":
    from torch.distributed.tensor import Shard, parallel

    plan = dict.fromkeys(("first_norm", "second_norm"), parallel.SequenceParallel(use_local_output=True))
    plan |= dict.fromkeys(("query", "key", "value", "mlp.0"), parallel.ColwiseParallel(input_layouts=Shard(1)))
    plan |= dict.fromkeys(("out", "mlp.2"), parallel.RowwiseParallel(output_layouts=Shard(1)))
    mesh = init_device_mesh(device.type, (world_size,))
    for block in model:
        parallel.parallelize_module(block, mesh, plan)

elif layout == "experts":
    for block in model:
        block.mlp = Experts(block.mlp)
    torch.manual_seed(10 + rank)
    for block in model:
        block.mlp.expert[0].reset_parameters()

    def compute_gradients(x):
        plain_step(x)
        average_gradients(parameter for name, parameter in model.named_parameters() if ".expert." not in name)

elif layout == "context":
    from torch.distributed.tensor.experimental import context_parallel
    from torch.nn.attention import SDPBackend, sdpa_kernel

    mesh = init_device_mesh(device.type, (world_size,))
    model.register_buffer("positions", torch.randn(LENGTH, WIDTH))

    def compute_gradients(x):
        x = x.to(device, copy=True)
        sharded = context_parallel(mesh, buffers=[x, model.positions], buffer_seq_dims=[1, 0])
        with sharded, sdpa_kernel(SDPBackend.MATH):  # torch cannot shard its fused attention for the CPU
            plain_step(x + model.positions)
        average_gradients(model.parameters())


optimizer = optimizer or torch.optim.AdamW(model.parameters(), 1e-2)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.8)
torch.manual_seed(100 + rank)
for step, x in enumerate(data, 1):
    compute_gradients(x)
    if layout != "zero_overlap":
        optimizer.step()
        schedule.step()
    optimizer.zero_grad()
    if layout == "zero" and step % 10 == 1:
        optimizer.consolidate_state_dict()
        if rank == 0:
            torch.save(optimizer.state_dict(), "optimizer.pt")
    after_step(step)
result(model, step)
dist.barrier()
dist.destroy_process_group()
