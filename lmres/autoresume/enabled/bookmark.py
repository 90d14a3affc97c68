"""Remember the state at the end of an iteration, so that it can still be saved if the next iteration fails.

Parameters and optimizer state stay unchanged until the next optimizer step, so only the rest is copied: buffers, random
number generators and added states. A program for which that costs too much gets no bookmarks.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch

from lmres.adapters.capture.fingerprint import pick_evenly
from lmres.adapters.capture.state import CollectedState, TensorItem

MAX_BYTES = 16 << 20
FREE_S = 0.001
MAX_STEP_FRACTION = 0.02
"""A bookmark may take ``FREE_S``, or this fraction of a step if that is more."""
_TRIAL_COUNT = 8
"""The number of bookmarks before the cost counts. The first ones fill caches."""


class Bookmarks:
    """Keeps the bookmark of the latest iteration, and notices what the program does between a step and that point."""

    def __init__(self, models: Sequence[torch.nn.Module], optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._parameters = pick_evenly([parameter for model in models for parameter in model.parameters()])
        self._optimizers = optimizers
        self._state: CollectedState | None = None
        self._versions: list[int] = []
        self._after_step: tuple[list[int], list[object]] = ([], [])
        self._has_seen_tail = False
        self._has_tail_changed_state = False
        self._count = 0
        self._least_cost_s = math.inf
        self._step_s = 0.0
        self._last_step_s = time.monotonic()

    def _read_versions(self) -> list[int]:
        with torch._C.DisableTorchFunction():
            return [parameter._version for parameter in self._parameters]

    def _signature(self) -> tuple[list[int], list[object]]:
        rates = (group.get("lr") for optimizer in self._optimizers for group in optimizer.param_groups)
        return self._read_versions(), [rate._version if isinstance(rate, torch.Tensor) else rate for rate in rates]

    def on_step(self) -> None:
        """Record the state right after an optimizer step."""
        now_s = time.monotonic()
        self._step_s = now_s - self._last_step_s
        self._last_step_s = now_s
        self._after_step = self._signature()
        self.drop()

    def drop(self) -> None:
        self._state = None

    @property
    def is_tail_idle(self) -> bool:
        """Whether no iteration, this one included, has changed a parameter or a learning rate after its step."""
        return self._has_seen_tail and not self._has_tail_changed_state and self._signature() == self._after_step

    def set(self, collect: Callable[[], CollectedState]) -> None:
        """Take a bookmark at the end of an iteration, if that is cheap enough."""
        self._has_seen_tail = True
        self._has_tail_changed_state |= self._signature() != self._after_step
        self.drop()
        if self._count >= _TRIAL_COUNT and self._least_cost_s > max(FREE_S, MAX_STEP_FRACTION * self._step_s):
            return

        start_s = time.perf_counter()
        self._count += 1
        state = collect()
        volatile = [item for item in state.shared if item.is_volatile]
        if sum(item.tensor.nbytes for item in (*state.own, *volatile)) > MAX_BYTES:
            self._least_cost_s = math.inf
            return
        shared = state.shared
        if volatile:
            shared = tuple(_copied(item) if item.is_volatile else item for item in shared)
        self._state = replace(state, shared=shared, own=tuple(map(_copied, state.own)))
        self._versions = self._read_versions()
        self._least_cost_s = min(self._least_cost_s, time.perf_counter() - start_s)

    def get(self) -> CollectedState | None:
        """Return the bookmarked state, unless there is none or a parameter has changed since."""
        return self._state if self._read_versions() == self._versions else None


def _copied(item: TensorItem) -> TensorItem:
    return replace(item, tensor=item.tensor.detach().clone())
