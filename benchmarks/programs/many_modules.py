"""Train a chain of small linear layers with DDP, and sleep for the rest of each step. Nothing of lmres.

In the first generation, one layer of rank 1 computes slightly wrong results after ``--fault-step``. Each step prints
the line of ``lmres/drill/program.py``, followed by a digest of the weights.
"""

import argparse
import itertools
import os
import time
import zlib

import torch
import torch.distributed as dist
from torch import nn


class Chain(nn.Module):
    def __init__(self, widths):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(*pair) for pair in itertools.pairwise(widths))

    def forward(self, x):
        for layer in self.layers:
            x = nn.functional.layer_norm(layer(x), (layer.out_features,))
        return x


def slightly_wrong(module, inputs, output):
    return output * (1 + 2**-8)


def digest(model):
    return zlib.crc32(nn.utils.parameters_to_vector(model.parameters()).detach().numpy())


def main():
    parser = argparse.ArgumentParser()
    for name in ("modules", "width", "fault-step", "fault-module"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--step-s", type=float, required=True)
    parser.add_argument("--identical", action="store_true")
    options = parser.parse_args()

    dist.init_process_group("gloo")
    torch.manual_seed(0)
    growth = 0 if options.identical else 1
    chain = Chain([options.width + growth * index for index in range(options.modules + 1)])
    model = nn.parallel.DistributedDataParallel(chain)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    torch.manual_seed(1 + dist.get_rank())
    for step in itertools.count(1):
        began_s = time.monotonic()
        output = model(torch.randn(8, options.width))
        nn.functional.mse_loss(output, torch.randn_like(output)).backward()
        optimizer.step()
        optimizer.zero_grad()
        print("step", step, os.getpid(), time.time(), digest(chain), flush=True)
        if step == options.fault_step and dist.get_rank() == 1 and os.environ["LMRES_GENERATION"] == "1":
            chain.layers[options.fault_module].register_forward_hook(slightly_wrong)
        time.sleep(max(0.0, began_s + options.step_s - time.monotonic()))


if __name__ == "__main__":
    main()
