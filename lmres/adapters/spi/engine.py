"""The protocols through which a framework adapter accesses the engine.

The engine (``steps.engine``) tracks the program's steps. It implements most properties below as plain attributes, so
reading them costs no function call. Adapters must not assign to them.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from types import SimpleNamespace
from typing import Any, Literal, Protocol, TypeVar

import torch

from lmres.adapters.schema.notes import Notes

_R = TypeVar("_R")

Phase = Literal["setup", "seek", "live"]
Running = Sequence[tuple[str, Mapping[str, Any]]]
"""The name and the local variables of each function on the stack, outermost first."""


class Position(Protocol):
    """The progress of the training, and whether the program or internal code is currently running."""

    @property
    def phase(self) -> Phase:
        """``"setup"`` before the training, ``"seek"`` while the worker resumes, then ``"live"``."""

    @property
    def steps(self) -> int:
        """The number of completed steps in the run."""

    @property
    def resume_step(self) -> int:
        """The step to resume from, or 0 when training starts from the beginning."""

    @property
    def is_protected(self) -> bool:
        """Whether snapshots are taken."""

    @property
    def is_followed(self) -> bool:
        """Whether this worker belongs to a replica group in quorum mode."""

    @property
    def inside(self) -> int:
        """The nesting depth of internal code. Zero while the program's code is running."""

    @property
    def ours(self) -> AbstractContextManager[None]:
        """A context manager that marks code as internal, so that its forward passes and steps are not counted."""

    def outside(self) -> bool:
        """Return whether the current call comes from the program's code in the main thread."""


class Memory(Position, Protocol):
    """Extends ``Position`` with information that is preserved across restarts."""

    @property
    def learned(self) -> dict[str, Any]:
        """Plain values that are preserved across restarts.

        Use this for values that depend on the environment, such as the unused directory name that the first start
        chose.
        """

    @property
    def notes(self) -> Notes:
        """What lmres and its built-in adapters preserve across restarts. The fields are internal."""

    @property
    def lost_times(self) -> Sequence[tuple[float, float]]:
        """The interval lost in each restart, from the snapshot to the start of the next process, in Unix seconds."""

    def is_lost(self, path: str) -> bool:
        """Return whether this file or folder was written in steps that are repeated after the restart."""


class AddedStates(Protocol):
    """The part of the checkpointer through which an adapter adds objects to the training state."""

    @property
    def states(self) -> dict[str, Any]:
        """The added objects that are captured and restored, by name."""

    def note_difference(self, reason: str) -> None:
        """Record why the resumed run differs from the original, which lowers the resume level to ``state``."""


class Engine(Memory, Protocol):
    """The engine that is passed to ``Framework.install``. Adapters use it to mark where steps begin and end."""

    @property
    def checkpointer(self) -> AddedStates | None:
        """The checkpointer, or None if the worker is not protected."""

    @property
    def roots(self) -> Collection[Any]:
        """The outermost modules that the program has called, in the order in which they appeared."""

    @property
    def optimizers(self) -> Collection[Any]: ...

    @property
    def attempts(self) -> int:
        """The number of outermost optimizer steps in this process, including steps that changed nothing."""

    @property
    def hooks(self) -> SimpleNamespace:
        """``hooks.restored`` is a list of functions that are called after the state has been restored."""

    def running(self, module: str) -> Running:
        """Return the running functions of a module with their variables. Empty under ``workers.resume: declared``."""

    def before_step(
        self, optimizer: torch.optim.Optimizer | None = None, *, counted: torch.optim.Optimizer | None = None
    ) -> None:
        """Notify the engine that parameters are about to change.

        Args:
            optimizer: The optimizer that is about to step, if known.
            counted: For a step that runs inside ``ours``, the optimizer that will be passed to ``attempted``.
        """

    def attempted(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Notify the engine that an outermost optimizer step has ended."""

    def as_program(self, call: Callable[..., _R], *args: object, **kwargs: object) -> _R:
        """Run a callback, such as a hook that torch or a framework calls, as program code instead of internal code."""

    def guarded(self, call: Callable[..., _R], *arguments: object) -> _R:
        """Run a function as internal code, under a time limit."""

    def refuse(self, reason: str) -> None:
        """End protection, because the program uses something that cannot be restored."""

    def give_up(self, reason: str) -> None:
        """End protection immediately. During setup, ``refuse`` would wait for the first training forward pass."""


class Forwards(Protocol):
    """Reports forward passes to the engine, for frameworks such as Lightning that run program code inside them."""

    def begin(self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Notify the engine that a training forward pass is starting."""

    def end(self, module: torch.nn.Module, result: object) -> None:
        """Notify the engine of the result of a forward pass."""

    def within(self, method: Callable[..., _R], *args: object, **kwargs: object) -> _R:
        """Run program code as part of the current forward pass, so that nested forwards are not step boundaries."""
