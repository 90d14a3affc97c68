"""Train a narrow model with the shape of a large job: a pipeline of tensor-parallel layers, and many microbatches.

Four ranks form two stages. Each layer reduces twice in its forward pass and twice in its backward pass, as in Megatron.
With ``--flat``, a single rank makes 400 collectives around one small layer instead.

Each step prints the line of ``lmres/drill/program.py``, followed by the processor time of the training thread so far.
"""

import argparse
import itertools
import os
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as collectives
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.nn import functional

WIDTH, ROWS = 32, 8
STAGES, TENSOR_RANKS = 2, 2


class SumForward(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, group: dist.ProcessGroup) -> Tensor:
        total: Tensor = collectives.wait_tensor(collectives.all_reduce(x, "sum", group))
        return total

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient, None


class SumBackward(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, group: dist.ProcessGroup) -> Tensor:
        context.group = group
        return x.view_as(x)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        total = gradient.clone()
        dist.all_reduce(total, group=context.group)
        return total, None


class ParallelBlock(nn.Module):
    """Half of a layer: a projection that is split by columns, and one that is split by rows."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        super().__init__()
        self.group = group
        self.up, self.down = nn.Linear(WIDTH, WIDTH, bias=False), nn.Linear(WIDTH, WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        partial = self.down(functional.gelu(self.up(SumBackward.apply(x, self.group))))
        total: Tensor = SumForward.apply(partial, self.group)
        return x + total


def pipeline(layers: int, microbatches: int) -> tuple[nn.Module, Callable[[], object]]:
    """Return this rank's stage, and a function that computes its gradients for one batch."""
    mesh = dist.init_device_mesh("cpu", (STAGES, TENSOR_RANKS), mesh_dim_names=("pipeline", "tensor"))
    index = mesh.get_local_rank("pipeline")
    model = nn.Sequential(*(ParallelBlock(mesh.get_group("tensor")) for _ in range(2 * layers // STAGES)))
    stage = PipelineStage(model, index, STAGES, torch.device("cpu"), group=mesh.get_group("pipeline"))
    schedule = Schedule1F1B(stage, microbatches, loss_fn=functional.mse_loss)
    generator = torch.Generator().manual_seed(1)

    def compute() -> object:
        batch = torch.randn(ROWS * microbatches, WIDTH, generator=generator)
        return schedule.step(batch) if index == 0 else schedule.step(target=batch)

    return model, compute


def flat() -> tuple[nn.Module, Callable[[], object]]:
    model = nn.Linear(8, 8)

    def compute() -> None:
        x = torch.randn(4, 8)
        for _ in range(200):
            dist.all_reduce(x)
            x = collectives.all_reduce(x, "sum", dist.group.WORLD).wait()
        model(x).pow(2).mean().backward()

    return model, compute


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--layers", type=int, default=32)
    parser.add_argument("--microbatches", type=int, default=32)
    parser.add_argument("--flat", action="store_true")
    options = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model, compute = flat() if options.flat else pipeline(options.layers, options.microbatches)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    for step in itertools.count(1):
        optimizer.zero_grad()
        compute()
        optimizer.step()
        os.write(1, f"step {step} {os.getpid()} {time.time()} {time.thread_time()}\n".encode())


if __name__ == "__main__":
    main()
