"""Small language models under FSDP1, one for each argument, which train side by side. They use nested units, tied
weights, accumulation and clipping. They are evaluated after the first step and then after every fifth, saved after
every tenth, and read in full at the start of every seventh.

An argument is a sharding strategy and its options, joined by ``+``:
``orig``: ``use_orig_params``. ``bf16``: mixed precision, with a gradient scaler. ``prefetch``: in the forward pass too.
``no_sync``: gradients accumulate locally. ``zeros``: gradients are zeroed instead of dropped. ``offload``: to the CPU.
``graph``: the evaluation builds an autograd graph. ``frozen``: one block is not trained. ``inside``: the root module is
not an FSDP unit. ``recompute``: activation checkpointing. ``late``: no evaluation after the first step.
"""

import contextlib
import math
import sys
import warnings

import torch
import torch.distributed as dist
import torch.nn.functional as F
from fault import after_step, result
from torch import nn
from torch.distributed import fsdp
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import apply_activation_checkpointing
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

warnings.simplefilter("ignore")  # FSDP1 has many deprecation warnings
dist.init_process_group("gloo")
rank, world_size = dist.get_rank(), dist.get_world_size()
WORDS, WIDTH = 23, 10


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 15), nn.Linear(15, WIDTH)
        self.register_buffer("gain", torch.tensor(0.5))

    def forward(self, x):
        return x + self.gain * F.dropout(self.down(F.gelu(self.up(self.norm(x)))), 0.1, self.training)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, WIDTH)
        self.blocks = nn.Sequential(Block(), Block())
        self.head = nn.Linear(WIDTH, WORDS, bias=False)
        self.head.weight = self.embedding.weight
        self.auxiliary = Block()

    def forward(self, x):
        x = self.blocks(self.embedding(x))
        return self.head(self.auxiliary(x) if self.training else x)


class Training:
    def __init__(self, variant):
        strategy, *self.options = variant.split("+")
        net = Model()
        net.blocks[0].requires_grad_("frozen" not in self.options)
        device = net.head.weight.device
        is_mixed = "bf16" in self.options
        self.sharded = FSDP(
            net,
            device_id=device,
            sharding_strategy=fsdp.ShardingStrategy[strategy],
            device_mesh=init_device_mesh(device.type, (2, world_size // 2)) if "HYBRID" in strategy else None,
            auto_wrap_policy=ModuleWrapPolicy({Block}),
            use_orig_params="orig" in self.options,
            mixed_precision=fsdp.MixedPrecision(torch.bfloat16, torch.float32, torch.bfloat16) if is_mixed else None,
            forward_prefetch="prefetch" in self.options,
            cpu_offload=fsdp.CPUOffload("offload" in self.options),
        )
        if "recompute" in self.options:
            apply_activation_checkpointing(self.sharded, check_fn=lambda module: isinstance(module, Block))
        self.model = nn.Sequential(self.sharded) if "inside" in self.options else self.sharded
        self.parameters = list(self.model.parameters())
        self.optimizer = torch.optim.AdamW(self.parameters, 1e-2)
        # With offloading, the scaler would read its scale on the host before the copy has arrived.
        self.scaler = ShardedGradScaler(
            device.type, growth_interval=4, enabled=is_mixed and "offload" not in self.options
        )

    def loss(self, words):
        return F.cross_entropy(self.model(words[:, :-1]).float().flatten(0, 1), words[:, 1:].flatten())

    def train(self, batches):
        self.model.train()
        with self.sharded.no_sync() if "no_sync" in self.options else contextlib.nullcontext():
            self.scaler.scale(self.loss(batches[0])).backward()
        self.scaler.scale(self.loss(batches[1])).backward()
        self.scaler.unscale_(self.optimizer)
        self.sharded.clip_grad_norm_(1.0)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad(set_to_none="zeros" not in self.options)

    def evaluate(self, words):
        self.model.eval()
        with torch.set_grad_enabled("graph" in self.options):
            return self.loss(words).item()

    def norm(self):
        with FSDP.summon_full_params(self.sharded, writeback=False):
            return self.sharded.blocks[1].up.weight.norm().item()

    def state_dict(self):
        return {"model": self.sharded.state_dict(), "optimizer": FSDP.optim_state_dict(self.sharded, self.optimizer)}


torch.manual_seed(0)
trainings = [Training(variant) for variant in sys.argv[1:]]
torch.manual_seed(100 + rank)
data = torch.randint(WORDS, (24, 2, 4, 9))
total = 0.0
for step, batches in enumerate(data):
    if step % 7 == 6:
        total += sum(training.norm() for training in trainings)
    for training in trainings:
        training.train(batches)
    if step % 5 == 0:
        total += sum(training.evaluate(data[0, 0]) for training in trainings if step or "late" not in training.options)
    if step % 10 == 9:
        states = [training.state_dict() for training in trainings]
        if rank == 0:
            torch.save(states, "last.pt")
        del states
    after_step(step + 1)
assert math.isfinite(total)
result(nn.ParameterList(parameter for training in trainings for parameter in training.parameters), total)
dist.barrier()
dist.destroy_process_group()
