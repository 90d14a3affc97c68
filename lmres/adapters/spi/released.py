"""Members that earlier releases offered to a user's own adapter, and that lmres itself no longer needs.

They served to skip steps and to log reads. A resume now seeks the loop, so most of them do nothing. Each class here is
a base of the class that its name tells.
"""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import ClassVar, TypeVar

from lmres.adapters.spi.engine import Phase

_R = TypeVar("_R")


class ReleasedEngine:
    """What an adapter may still read and call on the engine."""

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
    """What an adapter may still call on ``engine.checkpointer``."""

    def has_new_settings(self) -> bool:
        return False

    def start_at(self, step: int) -> None:
        """Do nothing."""


class ReleasedFramework:
    """What an adapter may still call through ``super()``."""

    counters: ClassVar[frozenset[str]] = frozenset()

    def needs_real_step(self, module: object) -> bool:
        return False

    def needs_backward(self, module: object) -> bool:
        return False

    def forward_skipped(self, module: object, *, with_gradients: bool) -> None:
        return None

    def order_problem(self, loader: object) -> str:
        return ""
