"""What the adapter of a framework sees of the resume engine (``resume.engine``).

The engine has these members as plain attributes, so reading one costs no call. Here they are read-only: only the engine
changes its state. The interfaces of the patches and of quorum mode are in ``resume.interfaces``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

Phase = Literal["setup", "real", "skip", "live"]

LOOP_POSITION = "position of the framework's loop"
TITAN_POSITION = "position of TorchTitan's trainer"
OWN_CHECKPOINTS = "checkpoints of the framework"
HOP_NOTES = "notes for hops, version 1"
OF_ONE_SIZE = (LOOP_POSITION, TITAN_POSITION, OWN_CHECKPOINTS, HOP_NOTES)
"""The keys of ``learned`` that are dropped when the number of ranks changes."""


@dataclass(frozen=True, slots=True)
class Hooks:
    """What the engine calls on the way back, in the order in which it was appended."""

    began: list[Callable[[], None]] = field(default_factory=list)
    """Fast-forward begins."""
    skipping: list[Callable[[bool], None]] = field(default_factory=list)
    """Skipping begins (True) or ends (False)."""
    skipped: list[Callable[[int], None]] = field(default_factory=list)
    """This step was skipped."""
    ended: list[Callable[[], None]] = field(default_factory=list)
    """Fast-forward ends, also if it has failed."""
    restored: list[Callable[[], None]] = field(default_factory=list)
    """After that, if the state is in place."""
    outdated: list[Callable[[], None]] = field(default_factory=list)
    """Before all these, in a new replica: the others have not made the steps of its stored state."""


class Position(Protocol):
    """Where the program is, and whose code runs. Every other interface includes this one."""

    @property
    def phase(self) -> Phase: ...

    @property
    def steps(self) -> int:
        """The completed steps of the run."""

    @property
    def resume_step(self) -> int:
        """The step to return to, 0 for a start from the beginning."""

    @property
    def started_at(self) -> int | None:
        """The step at which the program's loop began in this process, None during its set-up."""

    @property
    def is_returning(self) -> bool:
        """Whether the program's loop is repeated: what it writes is suppressed."""

    @property
    def skipping(self) -> bool:
        """Whether steps are repeated without computing."""

    @property
    def is_far(self) -> bool:
        """Whether steps are skipped, and the wanted one is some steps away: nothing that they compute is used."""

    @property
    def is_followed(self) -> bool:
        """Whether other processes may repeat this one's steps alone, with its log (quorum mode)."""

    @property
    def hooks(self) -> Hooks: ...

    @property
    def inside(self) -> int:
        """Above 0 while code runs that is not the program's own."""

    @property
    def ours(self) -> AbstractContextManager[None]:
        """Marks code as not the program's own: patches pass through, and its reads are not logged."""

    def outside(self) -> bool:
        """Return whether the program's own code makes this call, in the main thread."""


class Memory(Position, Protocol):
    """What is known from before the restart."""

    @property
    def learned(self) -> dict[str, Any]:
        """Plain values from outside, such as a free name for a folder. They are there again after a restart."""

    def is_lost(self, path: str) -> bool:
        """Return whether this file or folder was written in steps that are repeated after the restart."""


class Reads(Position, Protocol):
    """Makes the program read the same values as before the restart."""

    @property
    def logging(self) -> bool:
        """Whether reads are recorded in the log, or answered from it."""

    def read(self, original: Callable[..., Any], arguments: tuple[Any, ...], site: int) -> Any:
        """Return ``original(*arguments)``: logged when live, from the log during fast-forward."""


class Steps(Position, Protocol):
    """Tells the engine of optimizer steps."""

    @property
    def attempts(self) -> int:
        """The outermost optimizer steps of this process, with those that changed nothing."""

    def before_step(self, optimizer: Any = None) -> None:
        """Call this before parameters change."""

    def attempted(self, optimizer: Any) -> None:
        """Call this after an outermost optimizer step."""

    def as_program(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run code of the program that torch or a framework calls, such as a hook."""


class Objects(Protocol):
    """The program's objects of one kind, in the order in which they appeared."""

    @property
    def count(self) -> int:
        """How many there have been."""

    def __iter__(self) -> Iterator[Any]: ...

    def __len__(self) -> int: ...

    def __contains__(self, thing: Any) -> bool: ...


class KeptState(Protocol):
    """What a framework sees of the checkpointer."""

    @property
    def states(self) -> dict[str, Any]:
        """The added objects that are captured and restored, by name."""

    def has_new_settings(self) -> bool:
        """Return whether the program has other settings than in the state to restore."""

    def note_difference(self, reason: str) -> None:
        """Note why the run will differ from the one before the restart."""

    def start_at(self, step: int) -> None:
        """Note that the set-up has moved the framework's loop to this step, but not the parameters."""


class Loop(Memory, Protocol):
    """Lets a framework's loop leave out steps of fast-forward (``resume.jump``)."""

    @property
    def may_jump(self) -> bool:
        """Whether the policy allows that where the checks of a jump pass."""

    @property
    def begins_late(self) -> bool:
        """Whether it allows that elsewhere too, and a start at the framework's own newest checkpoint."""

    @property
    def has_failed(self) -> bool:
        """Whether the last way back has failed. A jump may have been the cause."""

    @property
    def checkpointer(self) -> KeptState | None:
        """None without protection."""

    @property
    def roots(self) -> Objects: ...

    @property
    def optimizers(self) -> Objects: ...

    @property
    def schedulers(self) -> Objects: ...

    @property
    def iterators(self) -> int:
        """How many iterators of data loaders the program has made."""

    @property
    def log_length(self) -> int:
        """The present position in the log of tensor reads."""

    def guarded(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Run internal code: its reads are not logged, and its time is limited."""

    def moving_loop(self, iterators: int) -> AbstractContextManager[None]:
        """Stop logging while the loop moves. ``iterators`` were made before the epoch that it enters."""

    def jump_to(self, step: int, *, iterators: int, log_length: int | None) -> None:
        """Continue fast-forward at a position that was noted with these numbers. Without ``log_length``, reads before
        the next training forward are not answered."""

    def leaves_out(self, steps: int) -> None:
        """Note how many steps a way back to the present step would leave out, for the estimate of its time."""


class Engine(Loop, Steps, Reads, Protocol):
    """What ``Framework.install`` gets."""

    def refuse(self, reason: str) -> None:
        """End protection, because the program uses something that cannot be restored."""

    def give_up(self, reason: str) -> None:
        """The same, but during the set-up it does not wait for the first training forward."""


class Forwards(Protocol):
    """For a framework that runs code of the program through a forward, as Lightning does."""

    def begin(self, module: Any, args: Any, kwargs: Any) -> None:
        """Tell the engine that a training forward begins."""

    def end(self, module: Any, result: Any) -> None:
        """Tell the engine the result of a real forward."""

    def skipped(self, module: Any) -> None:
        """Leave a skipped module as its framework would."""

    def within(self, method: Any, *args: Any, **kwargs: Any) -> Any:
        """Run code of the program that belongs to the current forward: forwards inside it are not boundaries."""
