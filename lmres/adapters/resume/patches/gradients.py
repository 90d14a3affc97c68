"""Provide gradients during fast-forward, where no backward runs.

Programs and frameworks use ``p.grad``: they compute its norm, average it between ranks, scale it, or make their own
step with it. So a parameter that would have a gradient returns zeros of the right type and placement. The real steps
show which parameters never get a gradient. At the end the captured gradients are restored.
"""

from __future__ import annotations

from typing import Any

import torch

from lmres.adapters.resume.interfaces import ComputeEngine


class Gradients:
    """Replaces ``torch.Tensor.grad`` while steps are skipped."""

    def __init__(self, engine: ComputeEngine) -> None:
        self._engine = engine
        self._owners = [(kind, kind.zero_grad) for kind in (torch.optim.Optimizer, torch.nn.Module)]
        self._with: set[int] = set()
        self._without: set[int] = set()
        self._shown: list[Any] = []
        engine.hooks.skipping.append(self._switch)

    def learn(self) -> None:
        """Note after a real backward which parameters have a gradient."""
        for root in self._engine.roots:
            for parameter in root.parameters():
                (self._without if parameter.grad is None else self._with).add(id(parameter))

    def _switch(self, skipping: bool) -> None:
        """Replace the attribute, or restore torch's own."""
        for kind, original in self._owners:
            kind.zero_grad = _nothing if skipping else original
        if skipping:
            torch.Tensor.grad = self._zero_gradients(torch.Tensor.grad)
            return
        del torch.Tensor.grad
        for tensor in self._shown:
            tensor.grad = None
        self._shown.clear()

    def _zero_gradients(self, real: Any) -> property:
        engine, shown = self._engine, self._shown
        never = frozenset(self._without - self._with)

        def get(tensor: Any) -> Any:
            gradient = real.__get__(tensor)
            if gradient is not None or not tensor.requires_grad or not tensor.is_leaf or not engine.outside():
                return gradient
            if id(tensor) in never:
                return None
            with torch.no_grad():
                gradient = torch.zeros_like(tensor, requires_grad=False)
            real.__set__(tensor, gradient)
            shown.append(tensor)
            return gradient

        return property(get, real.__set__, real.__delete__)


def _nothing(*args: Any, **kwargs: Any) -> None:
    """Replaces ``zero_grad``: the gradients are zero already."""
