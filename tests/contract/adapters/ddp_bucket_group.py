"""One of four ranks for ``test_ddp_buckets.py``: ``python -m tests.contract.adapters.ddp_bucket_group FOLDER RANK``.

In each case two DDP modules train, and are captured after some steps. New modules then continue from each capture.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import json
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from lmres.adapters.frameworks.ddp import (
    bucket_order,
    move_gradients_into_buckets,
    pending_bucket_order,
    restore_bucket_order,
)

WORLD, STEPS = 4, 5
CASES = (
    *("plain", "view", "no_sync", "hook", "dtypes", "sparse", "evaluated", "probed", "branches", "unused view"),
    *("static", "static view no_sync", "static hook evaluated", "static unused", "static reentrant", "static sparse"),
    "sparse view",
)
SIZES = {3: CASES, 4: ("plain", "static view no_sync")}


class Net(nn.Module):
    def __init__(self, case: str, calls: list[str]) -> None:
        super().__init__()
        self.case, self.calls = case, calls
        self.layers = nn.ModuleList(nn.Linear(37, 37) for _ in range(5))
        if "dtypes" in case:
            self.layers[1].double()
        if "sparse" in case:
            self.table = nn.Embedding(5, 37, sparse=True)
        if "unused" in case:
            self.never, self.seldom = nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(37))
        self.layers[0].weight.register_hook(lambda _: calls.append("tensor hook"))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls.append("forward")
        if "sparse" in self.case:
            x = x + self.table(torch.tensor([dist.get_rank()]))
        if "unused" in self.case and dist.get_rank() == 1:
            x = x * self.seldom
        for index in (0, 4, 2, 1, 3) if "branches" in self.case and dist.get_rank() else (3, 0, 4, 1, 2):
            x = self.layers[index](x.to(self.layers[index].weight.dtype)).float().tanh()
        for _ in range(2 * ("reentrant" in self.case)):
            x = checkpoint(self.layers[2], x, use_reentrant=True)
        return x


class Training:
    def __init__(self, case: str, group: Any) -> None:
        self.case, self.group, self.calls = case, group, list[str]()
        torch.manual_seed(1)
        options = {
            "static_graph": "static" in case,
            "find_unused_parameters": case == "unused view",
            "gradient_as_bucket_view": "view" in case,
        }
        self.modules = [
            DistributedDataParallel(Net(case, self.calls), process_group=group, bucket_cap_mb=0.01, **options)
            for _ in range(2)
        ]
        self.parameters = [parameter for module in self.modules for parameter in module.parameters()]
        self.optimizer = torch.optim.SGD(self.parameters, lr=0.5)
        for module in self.modules:
            if "hook" in case:
                module.register_comm_hook(group, self.compress)
            if "evaluated" in case or "probed" in case:
                with torch.set_grad_enabled("probed" in case):
                    module(torch.ones(2, 37))

    def compress(self, group, bucket):  # DDP refuses annotations that are strings
        self.calls.append("comm hook")
        return fp16_compress_hook(group, bucket)

    def backward(self) -> None:
        self.modules[1](self.modules[0](torch.randn(4, 37))).pow(2).sum().backward()

    def step(self, step: int) -> tuple[str, int]:
        """Return a digest of the parameters, and the number of collectives."""
        torch.manual_seed(100 * step + dist.get_rank())
        before = self.collectives()
        self.optimizer.zero_grad(set_to_none="view" not in self.case)
        if "no_sync" in self.case and step > 1:
            with self.modules[0].no_sync(), self.modules[1].no_sync():
                self.backward()
        self.backward()
        self.optimizer.step()
        data = b"".join(parameter.detach().numpy().tobytes() for parameter in self.parameters)
        return hashlib.sha256(data).hexdigest(), self.collectives() - before

    def collectives(self) -> int:
        return int(self.group._get_sequence_number_for_group())

    def values(self) -> list[Any]:
        return [(p.detach().clone(), None if p.grad is None else p.grad.clone()) for p in self.parameters]

    def put(self, values: list[Any]) -> None:
        for parameter, (value, gradient) in zip(self.parameters, copy.deepcopy(values), strict=True):
            parameter.detach().copy_(value)
            parameter.grad = gradient

    def go_on(self, step: int) -> list[tuple[str, int]]:
        return [self.step(each) for each in range(step + 1, STEPS + 1)]


def run(case: str, group: Any) -> dict[str, Any]:
    last_unordered = 2 if "static" in case else 1
    first, captures, steps = Training(case, group), {}, []
    for step in range(1, STEPS + 1):
        steps.append(first.step(step))
        orders = [(bucket_order(module), pending_bucket_order(module)) for module in first.modules]
        captures[step] = (first.values(), json.loads(json.dumps(orders)))
    found: dict[str, Any] = {"undisturbed": Training(case, group).go_on(0) == steps}
    found["known"] = [[order is not None for order in captures[step][1][0]] for step in captures]
    for name, step in (("coming", last_unordered), ("rebuilt", 3), ("without", 3)):
        new, (values, orders) = Training(case, group), captures[step]
        new.put(values)
        new.calls.clear()
        before = new.collectives()
        for module, (order, coming) in zip(new.modules, orders, strict=True):
            if name != "without" and (order or coming):
                restore_bucket_order(module, order or coming, is_agreed=order is not None)
        for module in new.modules if name != "without" else ():
            move_gradients_into_buckets(module)
        found[name] = {"calls": list(new.calls), "collectives": new.collectives() - before, "expected": steps[step:]}
        with contextlib.suppress(RuntimeError) if name == "without" else contextlib.nullcontext():
            found[name]["steps"] = new.go_on(step)
        found[name]["has_order"] = [bucket_order(module) for module in new.modules] == [o for o, _ in captures[5][1]]
    return found


def refusal(group: Any) -> str:
    try:
        restore_bucket_order(Training("plain", group).modules[0], [[1], [0]])
    except ValueError as error:
        return str(error)
    return ""


def main(folder: Path, rank: int) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=WORLD)
    found: dict[str, Any] = {"refusal": refusal(dist.group.WORLD)}
    for size, cases in SIZES.items():
        group = dist.new_group(list(range(size)))
        found |= {f"{case} {size}": run(case, group) for case in cases if rank < size}
        dist.barrier()
    (folder / f"found-{rank}").write_text(json.dumps(found))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
