"""Provide gradients during fast-forward, where no backward runs.

Programs and frameworks use ``p.grad``: they compute its norm, average it between ranks, scale it, or make their own
step with it. So a parameter that would have a gradient returns zeros of the right type and placement. The real steps
show which parameters never get a gradient. At the end the captured gradients are restored.

On a device, gradients take memory only while they would in a real step: ``zero_grad`` frees them, and those that lie in
DDP's buckets stay there.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch

from lmres.adapters.resume.interfaces import ComputeEngine
from lmres.adapters.resume.patches.scalars import owns_memory


class Gradients:
    """Replaces ``torch.Tensor.grad`` while steps are skipped."""

    def __init__(self, engine: ComputeEngine) -> None:
        self._engine = engine
        self._owners = [(kind, kind.zero_grad) for kind in (torch.optim.Optimizer, torch.nn.Module)]
        self._with: set[int] = set()
        self._without: set[int] = set()
        self._shown: dict[int, Any] = {}
        self._views: dict[int, weakref.ref[Any]] = {}
        """Gradients on a device that are parts of a larger memory, by parameter. They live while DDP keeps them."""
        self._to_free: list[Any] = []
        """The tensors on a device that have a gradient of their own."""
        engine.hooks.skipping.append(self._switch)

    def learn(self) -> None:
        """Note after a real backward which parameters have a gradient."""
        for root in self._engine.roots:
            for parameter in root.parameters():
                gradient = parameter.grad
                (self._without if gradient is None else self._with).add(id(parameter))
                if type(gradient) is torch.Tensor and not gradient.is_cpu and not gradient.is_sparse:
                    self._views.pop(id(parameter), None)
                    if not owns_memory(gradient):
                        self._views[id(parameter)] = weakref.ref(gradient)

    def _view_of(self, tensor: Any) -> Any:
        view = self._views[id(tensor)]() if id(tensor) in self._views else None
        return view if view is not None and (view.shape, view.dtype) == (tensor.shape, tensor.dtype) else None

    def _switch(self, skipping: bool) -> None:
        """Replace the attribute, or restore torch's own."""

        def zero_grad(owner: Any, set_to_none: bool = True, *args: Any, **kwargs: Any) -> None:
            while set_to_none and self._to_free:
                self._to_free.pop().grad = None

        for kind, original in self._owners:
            kind.zero_grad = zero_grad if skipping else original
        self._to_free.clear()
        if skipping:
            on_devices = (each for root in self._engine.roots for each in root.parameters() if not each.is_cpu)
            self._to_free += [each for each in on_devices if each.grad is not None and self._view_of(each) is None]
            torch.Tensor.grad = self._zero_gradients(torch.Tensor.grad)
            return
        del torch.Tensor.grad
        for tensor in self._shown.values():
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
            view = self._view_of(tensor)
            with torch.no_grad():
                gradient = torch.zeros_like(tensor, requires_grad=False) if view is None else view.zero_()
            if view is None and not tensor.is_cpu:
                self._to_free.append(tensor)
            real.__set__(tensor, gradient)
            shown[id(tensor)] = tensor
            return gradient

        return property(get, real.__set__, real.__delete__)
