"""Backward compatibility for custom adapters that were written for earlier releases.

Those releases resumed by skipping steps and logging reads. A resume now seeks to the training loop instead, so lmres no
longer needs these members and most of them do nothing. The classes are bases of the engine, the checkpointer and
``Framework``.
"""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import ClassVar, TypeVar

from lmres.adapters.spi.engine import Phase
from lmres.system.deprecation import deprecate

_R = TypeVar("_R")


class ReleasedEngine:
    """Legacy members of the engine that custom adapters may still use."""

    skipping = False
    is_far = False
    logging = False
    may_jump = False
    begins_late = False
    has_failed = False
    iterators = 0
    log_length = 0
    phase: Phase

    @functools.cached_property
    def hooks(self) -> SimpleNamespace:
        """See ``Engine.hooks``."""
        return SimpleNamespace(began=[], skipping=[], skipped=[], ended=[], restored=[], outdated=[])

    @property
    def is_returning(self) -> bool:
        return self.phase == "seek"

    def read(self, original: Callable[..., _R], arguments: tuple[object, ...], site: int) -> _R:
        return original(*arguments)

    def moving_loop(self, iterators: int) -> AbstractContextManager[None]:
        return nullcontext()

    def jump_to(self, step: int, *, iterators: int, log_length: int | None) -> None:
        """Do nothing."""

    def leaves_out(self, steps: int) -> None:
        """Do nothing."""


class ReleasedCheckpointer:
    """Legacy methods of ``engine.checkpointer`` that custom adapters may still call."""

    def has_new_settings(self) -> bool:
        return False

    def start_at(self, step: int) -> None:
        """Do nothing."""


class ReleasedFramework:
    """Legacy members of ``Framework`` that custom adapters may still access through ``super()``."""

    counters: ClassVar[frozenset[str]] = frozenset()

    def needs_real_step(self, module: object) -> bool:
        return False

    def needs_backward(self, module: object) -> bool:
        return False

    def forward_skipped(self, module: object, *, with_gradients: bool) -> None:
        return None

    def order_problem(self, loader: object) -> str:
        return ""


deprecate(__name__, "ReleasedCheckpointer", ReleasedEngine="lmres.adapters.spi.engine.Engine")
