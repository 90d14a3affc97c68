"""Note which forwards a backward uses, because a graph can be neither captured nor skipped.

In a live program with several optimizers, or none, this shows when a backward reaches a forward from before the newest
boundary. During fast-forward it shows which forwards still wait for their backward.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch.utils import _pytree as pytree

from lmres.adapters.resume.interfaces import ComputeEngine
from lmres.adapters.spi.registry import managed


def note(engine: ComputeEngine, module: Any, output: Any) -> None:
    """Watch the outputs of a real training forward of the program."""
    is_returning = engine.phase == "real"
    if not is_returning and len(engine.optimizers) == 1:
        return  # with one optimizer no graph is used after the step
    outputs = [tensor for tensor in _tensors(output) if tensor.grad_fn is not None]
    if outputs:
        waits = is_returning and any(framework.needs_backward(part) for framework, part in managed(module))
        use = engine.watch_forward(needs_backward=waits)
        for tensor in outputs:
            tensor.register_hook(use)


def _tensors(output: Any) -> Iterator[Any]:
    if torch.is_tensor(output):
        yield output
        return
    for leaf in pytree.tree_leaves(output):
        if torch.is_tensor(leaf):
            yield leaf
        else:  # an object of the program, such as a dataclass
            yield from (value for value in getattr(leaf, "__dict__", {}).values() if torch.is_tensor(value))
