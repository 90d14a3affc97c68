"""A tiny Llama on the simulated device, with the installed TorchTitan (0.3 or 0.4) and its default settings: CUDA
graphs, FSDP2, bf16, selective activation checkpointing and a fused AdamW.

``torchtitan_on_device.py`` lists what differs from a real GPU, and explains NAN_AT. Before its digest, each rank prints
how many graphs it has replayed.
"""

import argparse
import importlib
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "state"))

from torchtitan_on_device import IS_0_3

# isort: split
import fakecuda
import torch
import torch.distributed as dist
from common import finish
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_leaves

version = importlib.import_module("titan_0_3" if IS_0_3 else "titan_0_4")


def parse():
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", help="TorchTitan writes its logs and checkpoints there")
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--layers", type=int, default=1)
    parser.add_argument("--log-every", type=int, default=10, help="only these steps read the loss")
    parser.add_argument("--checkpoints", action="store_true", help="save TorchTitan's own checkpoint every 4 steps")
    parser.add_argument("--eager", action="store_true", help="disable CUDA graphs")
    if not IS_0_3:
        parser.add_argument("--optimizer-graph", action="store_true", help="capture the update in a second graph")
        parser.add_argument(
            "--never-capture", action="store_true", help="prepare for graphs, but stay in their warm-up"
        )
    return parser.parse_args()


def on_host(tensor):
    local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
    return torch.nn.Parameter(local.detach().cpu(), requires_grad=False)


def main():
    options = parse()
    config = version.build(options)
    config.dump_folder, config.metrics.log_freq, config.debug.seed = options.folder, options.log_every, 1
    trainer = config.build()
    trainer.train()
    owner, optimizers, step = version.results(trainer)
    tensors = [*owner.model_parts[0].parameters(), *tree_leaves([list(each.state.values()) for each in optimizers])]
    held = [on_host(each) for each in tensors]
    is_finite = all(each.isfinite().all() for each in held)
    sys.stdout.write(f"REPLAYS rank {os.environ['RANK']} {fakecuda.stats['replays']}\n")
    finish(
        torch.nn.ParameterList(held), torch.optim.SGD(held), step, owner.ntokens_seen, "finite" if is_finite else "NaN"
    )
    trainer.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
