"""A small language model in the layouts of large ones. The first argument joins some of these with ``+``: ``ddp``,
``fsdp`` (FSDP2), ``tensor`` (two tensor-parallel ranks), ``recompute`` (activation checkpointing), ``compile``.

``--wrong NODE``: from step ``--at`` on, the kernel ``--kernel`` is a little wrong on this node, below all Python code.
The last words include how many graphs were compiled, and how often a graph broke.
"""

import argparse
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

sys.path.insert(0, str(Path(__file__).parents[1] / "state"))
from common import finish, pace

WORDS, WIDTH, HEAD, LAYERS = 48, 32, 8, 4


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.q, self.k, self.v, self.out = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4))

    def forward(self, x):
        q, k, v = (each(x).unflatten(-1, (-1, HEAD)).transpose(1, 2) for each in (self.q, self.k, self.v))
        return self.out(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.before, self.attention, self.after = nn.RMSNorm(WIDTH), Attention(), nn.RMSNorm(WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 2 * WIDTH, bias=False), nn.Linear(2 * WIDTH, WIDTH, bias=False)

    def forward(self, x):
        x = x + self.attention(self.before(x))
        return x + self.down(F.silu(self.up(self.after(x))))


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(WORDS, WIDTH, padding_idx=WORDS - 1)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.head = nn.Linear(WIDTH, WORDS, bias=False)

    def forward(self, words):
        return self.head(self.blocks(self.words(words)))


def build(layout, backend="aot_eager"):
    """Return the model in this layout, and the number of this rank's data."""
    torch.manual_seed(1)
    model, tensor = Model(), 2 if "tensor" in layout else 1
    mesh = init_device_mesh("cpu", (dist.get_world_size() // tensor, tensor), mesh_dim_names=("data", "tensor"))
    if "tensor" in layout:
        plan = {f"blocks.*.{name}": ColwiseParallel() for name in ("attention.q", "attention.k", "attention.v", "up")}
        plan |= {f"blocks.*.{name}": RowwiseParallel() for name in ("attention.out", "down")}
        plan |= {"words": RowwiseParallel(input_layouts=Replicate())}
        parallelize_module(model, mesh["tensor"], plan | {"head": ColwiseParallel(output_layouts=Replicate())})
    if "recompute" in layout:
        model.blocks = nn.Sequential(*map(checkpoint_wrapper, model.blocks))
    if "fsdp" in layout:
        for block in model.blocks if "compile" in layout else ():
            block.compile(backend=backend)
        for module in (*model.blocks, model):
            fully_shard(module, mesh=mesh["data"], mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    elif "ddp" in layout:
        model = DistributedDataParallel(model)
        model = torch.compile(model, backend=backend) if "compile" in layout else model
    return model, mesh["data"].get_local_rank()


def spoil(kernel):
    """Replace a kernel of the CPU by one that is a little wrong, for as long as the result is kept."""
    library, factor = torch.library.Library("aten", "IMPL"), 1 + 2**-6
    if kernel == "mm":
        library.impl("mm", lambda a, b: torch.bmm(a[None], b[None])[0] * factor, "CPU")
        library.impl("mm.out", lambda a, b, *, out: out.copy_(torch.mm(a, b)), "CPU")
    else:
        library.impl("silu", lambda x: x * torch.sigmoid(x) * factor, "CPU")
    return library


def main():
    options = argparse.ArgumentParser()
    options.add_argument("layout")
    options.add_argument("--steps", type=int, default=50)
    options.add_argument("--backend", default="aot_eager")
    options.add_argument("--wrong", default="")
    options.add_argument("--kernel", choices=["mm", "silu"], default="mm")
    options.add_argument("--at", type=int, default=30)
    args = options.parse_args()
    dist.init_process_group("gloo")
    model, data = build(args.layout.split("+"), args.backend)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, foreach=False)
    torch.manual_seed(100 + data)
    for step in range(1, args.steps + 1):
        words = torch.randint(WORDS, (4, 9))
        F.cross_entropy(model(words[:, :-1]).float().flatten(0, 1), words[:, 1:].flatten()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step >= args.at and os.environ.get("LMRES_NODE_ID") == args.wrong and not hasattr(torch, "spoilt"):
            torch.spoilt = spoil(args.kernel)  # it belongs to the machine, not to the state of the program
        pace(step)
    dist.barrier()
    local = nn.ParameterList(getattr(each, "_local_tensor", each).detach() for each in model.parameters())
    counters = torch._dynamo.utils.counters
    graphs = counters["stats"]["unique_graphs"], sum(counters["graph_break"].values())
    finish(local, torch.optim.SGD(local), step, graphs)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
