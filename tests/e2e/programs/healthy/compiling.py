"""``compiling.py REPORT BACKEND CASE...``: train with ``torch.compile``, and write down what the compiler has done."""

import json
import sys
from pathlib import Path

import torch
import torch._dynamo
import torch.distributed as dist
from torch import nn
from torch._dynamo import utils
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

STEPS = 8
REPORT, BACKEND, *CASES = sys.argv[1:]


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(8, 8)

    def forward(self, x):
        return x + self.linear(x).tanh()


class Net(nn.Module):
    def __init__(self, has_norm=True):
        super().__init__()
        self.blocks = nn.ModuleList([Block(), Block()])
        self.norm = nn.BatchNorm1d(8) if has_norm else nn.Identity()

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return self.norm(x)


def compiled(target, **settings):
    return torch.compile(target, backend=BACKEND, **settings)


def step_of(model, update=None, kind=torch.optim.AdamW):
    optimizer = kind(model.parameters())
    update = optimizer.step if update is None else update(optimizer)

    def step(x):
        loss = model(x).square().mean()
        loss.backward()
        update()
        optimizer.zero_grad()
        return loss.detach()

    return step


def ddp():
    return step_of(compiled(DistributedDataParallel(Net())))


def fullgraph():
    return step_of(DistributedDataParallel(compiled(Net(), fullgraph=True)))


def fsdp2():
    model = Net(has_norm=False)
    for block in model.blocks:
        block.compile(backend=BACKEND)
        fully_shard(block)
    return step_of(fully_shard(model))


def optimizer():
    return step_of(DistributedDataParallel(Net()), lambda made: compiled(made.step))


class SignDescent(torch.optim.Optimizer):
    """Has no graph break, unlike the optimizers of torch."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.sub_(parameter.grad.sign(), alpha=0.01)


def own_optimizer():
    return step_of(DistributedDataParallel(Net()), lambda made: compiled(made.step), SignDescent)


def fullgraph_optimizer():
    return step_of(DistributedDataParallel(Net()), lambda made: compiled(made.step, fullgraph=True), SignDescent)


def whole_step():
    return compiled(step_of(DistributedDataParallel(Net())))


def collectives():
    step = step_of(DistributedDataParallel(Net()))

    @compiled
    def mean(loss):
        total = loss * 2
        dist.all_reduce(total)
        dist.barrier()
        return total / 2

    return lambda x: mean(step(x))


def main():
    dist.init_process_group("gloo")
    report = {}
    for case in CASES:
        torch._dynamo.reset()
        utils.counters.clear()
        torch.manual_seed(0)
        step = globals()[case]()
        for _ in range(STEPS):
            loss = step(torch.randn(4, 8))
        report[case] = {
            "loss": loss.item(),
            "counters": {kind: dict(utils.counters[kind]) for kind in ("stats", "graph_break")},
            "recompiles": sorted((code.co_name, len(reasons)) for code, reasons in utils.guard_failures.items()),
            "compiled": sorted(f"{each.co_filename}:{each.co_name}" for each in utils.orig_code_map.values.values()),
        }
    if dist.get_rank() == 0:
        Path(REPORT).write_text(json.dumps(report))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
