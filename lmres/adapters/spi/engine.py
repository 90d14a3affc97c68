"""What the adapter of a framework sees of the engine (``program.engine``), which follows the program's steps.

The engine has these members as plain attributes, so reading one costs no call. Here they are read-only. ``released``
has the further members that earlier releases offered.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from types import SimpleNamespace
from typing import Any, Literal, Protocol, TypeVar

import torch

_R = TypeVar("_R")

Phase = Literal["setup", "seek", "live"]

NO_REPEATED_STEPS_KEY = "the program has continued from a newer checkpoint of its own"
"""A key of ``learned``: this process repeats no lost steps."""


class Position(Protocol):
    """Where the program is, and whose code runs."""

    @property
    def phase(self) -> Phase:
        """``"setup"`` before the training, ``"seek"`` while the worker resumes, then ``"live"``."""

    @property
    def steps(self) -> int:
        """The completed steps of the run."""

    @property
    def resume_step(self) -> int:
        """The step to return to, 0 for a start from the beginning."""

    @property
    def is_protected(self) -> bool:
        """Whether snapshots are taken."""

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
    """The position, and what is known from before the restart."""

    @property
    def learned(self) -> dict[str, Any]:
        """Plain values from outside, such as a free name for a folder. They are there again after a restart."""

    @property
    def lost_times(self) -> Sequence[tuple[float, float]]:
        """For each restart, when its snapshot was taken and when the next process began (Unix seconds)."""

    def is_lost(self, path: str) -> bool:
        """Return whether this file or folder was written in steps that are repeated after the restart."""


class AddedStates(Protocol):
    """What an adapter sees of the checkpointer: the objects that it may add to the training state."""

    @property
    def states(self) -> dict[str, Any]:
        """The added objects that are captured and restored, by name."""

    def note_difference(self, reason: str) -> None:
        """Note why the run differs from the one before the restart. The level is then ``state``."""


class Engine(Memory, Protocol):
    """The engine as ``Framework.install`` gets it. An adapter tells it where the framework's steps begin and end."""

    @property
    def checkpointer(self) -> AddedStates | None:
        """None without protection."""

    @property
    def roots(self) -> Collection[Any]:
        """The outermost modules that the program has called, in the order in which they appeared."""

    @property
    def optimizers(self) -> Collection[Any]: ...

    @property
    def attempts(self) -> int:
        """The outermost optimizer steps of this process, with those that changed nothing."""

    @property
    def hooks(self) -> SimpleNamespace:
        """Lists of functions. Only those of ``restored`` are called, when the state is in place."""

    def before_step(
        self, optimizer: torch.optim.Optimizer | None = None, *, counted: torch.optim.Optimizer | None = None
    ) -> None:
        """Call this before parameters change. ``counted``: what ``attempted`` will get after a step in ``ours``."""

    def attempted(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Call this after an outermost optimizer step."""

    def as_program(self, call: Callable[..., _R], *args: object, **kwargs: object) -> _R:
        """Run code of the program that torch or a framework calls, such as a hook."""

    def guarded(self, call: Callable[..., _R], *arguments: object) -> _R:
        """Run internal code, whose time is limited."""

    def refuse(self, reason: str) -> None:
        """End protection, because the program uses something that cannot be restored."""

    def give_up(self, reason: str) -> None:
        """End protection at once. During the set-up, ``refuse`` would wait for the first training forward."""


Loop = Engine
Reads = Loop
Steps = Loop
KeptState = AddedStates
Objects = Collection
Hooks = SimpleNamespace
"""Names of earlier releases."""


class Forwards(Protocol):
    """Tells the engine of forwards, for a framework that runs code of the program in one, as Lightning does."""

    def begin(self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Tell the engine that a training forward begins."""

    def end(self, module: torch.nn.Module, result: object) -> None:
        """Tell the engine the result of a forward."""

    def within(self, method: Callable[..., _R], *args: object, **kwargs: object) -> _R:
        """Run code of the program that belongs to the current forward: forwards inside it are not boundaries."""
