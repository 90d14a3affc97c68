"""What the adapter of a framework sees of the resume engine (``resume.engine``).

The engine has these members as plain attributes, so reading one costs no call. Here they are read-only.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import Any, Literal, Protocol

Phase = Literal["setup", "seek", "live"]

NO_REPEAT = "the program has continued from a newer checkpoint of its own"
"""A key of ``learned``: this process repeats no lost steps."""


class Position(Protocol):
    """Where the program is, and whose code runs."""

    @property
    def phase(self) -> Phase: ...

    @property
    def steps(self) -> int:
        """The completed steps of the run."""

    @property
    def resume_step(self) -> int:
        """The step to return to, 0 for a start from the beginning."""

    @property
    def is_protected(self) -> bool: ...

    @property
    def is_followed(self) -> bool:
        """Whether this is a replica in quorum mode."""

    @property
    def inside(self) -> int:
        """Above 0 while code runs that is not the program's own."""

    @property
    def ours(self) -> AbstractContextManager[None]:
        """Marks code as not the program's own: its forwards and steps do not count."""

    def outside(self) -> bool:
        """Return whether the program's own code makes this call, in the main thread."""


class Memory(Position, Protocol):
    """What is known from before the restart."""

    @property
    def learned(self) -> dict[str, Any]:
        """Plain values from outside, such as a free name for a folder. They are there again after a restart."""

    @property
    def lost_times(self) -> Sequence[tuple[float, float]]: ...

    def is_lost(self, path: str) -> bool:
        """Return whether this file or folder was written in steps that are repeated after the restart."""


class Objects(Protocol):
    """The program's objects of one kind, in the order in which they appeared."""

    def __iter__(self) -> Iterator[Any]: ...

    def __len__(self) -> int: ...

    def __contains__(self, thing: Any) -> bool: ...


class KeptState(Protocol):
    """What a framework sees of the checkpointer."""

    @property
    def states(self) -> dict[str, Any]:
        """The added objects that are captured and restored, by name."""

    def note_difference(self, reason: str) -> None:
        """Note why the run differs from the one before the restart. The level is then ``state``."""


class Engine(Memory, Protocol):
    """What ``Framework.install`` gets."""

    @property
    def checkpointer(self) -> KeptState | None:
        """None without protection."""

    @property
    def roots(self) -> Objects: ...

    @property
    def optimizers(self) -> Objects: ...

    @property
    def attempts(self) -> int:
        """The outermost optimizer steps of this process, with those that changed nothing."""

    def before_step(self, optimizer: Any = None) -> None:
        """Call this before parameters change."""

    def attempted(self, optimizer: Any) -> None:
        """Call this after an outermost optimizer step."""

    def as_program(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run code of the program that torch or a framework calls, such as a hook."""

    def guarded(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Run internal code, whose time is limited."""

    def refuse(self, reason: str) -> None:
        """End protection, because the program uses something that cannot be restored."""

    def give_up(self, reason: str) -> None:
        """The same, but during the set-up it does not wait for the first training forward."""


Loop = Reads = Steps = Engine


class Released:
    """Further members of the engine that adapters may use. No step is skipped, and no read is logged."""

    skipping = is_far = logging = may_jump = begins_late = has_failed = False
    iterators = log_length = 0
    started_at: int | None = None
    """The step at which the program's loop began in this process, None before that."""
    phase: Phase
    objects: Any

    @functools.cached_property
    def hooks(self) -> SimpleNamespace:
        """Lists of functions. Only those of ``restored`` are called, when the state is in place."""
        return SimpleNamespace(began=[], skipping=[], skipped=[], ended=[], restored=[], outdated=[])

    @property
    def is_returning(self) -> bool:
        return self.phase == "seek"

    @property
    def roots(self) -> Any:
        return self.objects.roots

    @property
    def optimizers(self) -> Any:
        return self.objects.optimizers

    @property
    def schedulers(self) -> Any:
        return self.objects.schedulers

    def read(self, original: Callable[..., Any], arguments: tuple[Any, ...], site: int) -> Any:
        return original(*arguments)

    def moving_loop(self, iterators: int) -> AbstractContextManager[None]:
        return nullcontext()

    def jump_to(self, step: int, *, iterators: int, log_length: int | None) -> None:
        """Do nothing: a loop is sought."""

    def leaves_out(self, steps: int) -> None:
        """Do nothing: a loop is sought."""


class ReleasedState:
    """The same for the checkpointer."""

    def has_new_settings(self) -> bool:
        return False

    def start_at(self, step: int) -> None:
        """Do nothing: a loop is sought."""


class Forwards(Protocol):
    """For a framework that runs code of the program through a forward, as Lightning does."""

    def begin(self, module: Any, args: Any, kwargs: Any) -> None:
        """Tell the engine that a training forward begins."""

    def end(self, module: Any, result: Any) -> None:
        """Tell the engine the result of a forward."""

    def within(self, method: Any, *args: Any, **kwargs: Any) -> Any:
        """Run code of the program that belongs to the current forward: forwards inside it are not boundaries."""
