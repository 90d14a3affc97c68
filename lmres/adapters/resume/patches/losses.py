"""Leave out the loss functions that a program calls outside of its model. On large outputs they would take most of
a skipped step.

These functions are replaced only while steps are skipped. A loss is left out only far from the wanted step, and only if
it is one number that needs a gradient. Such a number has no meaning, because the forward before it was skipped.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, is_grad_enabled

from lmres.adapters.resume.interfaces import ComputeEngine
from lmres.adapters.resume.patches.fake_outputs import casts, with_stale_graph
from lmres.adapters.resume.patches.stock import copies_of
from lmres.adapters.resume.patches.wrap import layer
from lmres.adapters.runtime import graphs

LOSSES = (
    "cross_entropy_loss",
    "nll_loss_nd",
    "mse_loss",
    "l1_loss",
    "smooth_l1_loss",
    "huber_loss",
    "binary_cross_entropy",
)
"""What the functions of ``torch.nn.functional`` call in ``torch._C._nn``."""
MAX_KINDS = 64


def install(engine: ComputeEngine) -> None:
    undo = contextlib.ExitStack()

    def switch(skipping: bool) -> None:
        undo.close()
        for name in LOSSES if skipping else ():
            original = getattr(torch._C._nn, name)
            undo.callback(setattr, torch._C._nn, name, original)
            setattr(torch._C._nn, name, layer(original, _loss(engine, original)))

    engine.hooks.skipping.append(switch)


def _loss(engine: ComputeEngine, original: Any) -> Any:
    """Compute the first loss of each kind, and return copies of it from then on."""
    main, transformed = threading.get_ident(), torch._C._functorch.peek_interpreter_stack
    known: dict[tuple[Any, ...], Callable[[], Any]] = {}

    def loss(*args: Any, **kwargs: Any) -> Any:
        if not engine.is_far or engine.inside or kwargs or threading.get_ident() != main or graphs.is_recording():
            return original(*args, **kwargs)
        output, target, *rest = args
        is_plain = type(output) is type(target) is Tensor and transformed() is None
        if not (is_plain and output.requires_grad and is_grad_enabled()):
            return original(*args)
        if rest and rest[0] is not None and isinstance(rest[0], Tensor):  # the weights of the classes
            rest[0] = rest[0].dtype
        kind = (output.dtype, output.ndim, output.device, target.dtype, target.ndim, casts(), *rest)
        copy = known.get(kind)
        if copy is not None:
            return copy()
        result = original(*args)
        if result.ndim == 0 and len(known) < MAX_KINDS:
            known[kind] = copies_of(with_stale_graph(engine, result.detach().clone()))
        return result

    return loss
