"""What each kind of patch, and quorum mode, may see and ask of the engine.

As in ``spi.engine``, on which these build, all state is read-only. ``ResumeEngine`` documents the methods.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from lmres.adapters.capture.state import ProgramSnapshot
from lmres.adapters.resume.boundaries import ForwardUse
from lmres.adapters.resume.journal import JournalReader, ResumeJournal
from lmres.adapters.resume.position import Counted
from lmres.adapters.resume.registry import WeakRegistry
from lmres.adapters.resume.stopwatch import Stopwatch
from lmres.adapters.spi.engine import KeptState, Loop, Memory, Position, Reads, Steps
from lmres.errors import ResumeError

LOOP_BEGAN = "time at which the loop first began"
ARRAYS_END = "last step whose arrays are logged"
"""Keys of ``learned``."""
FETCHED_STEPS = 8
"""The last steps of a way back that get real batches, if another number of ranks has captured the state."""


class SetupEngine(Position, Protocol):
    """For the patches that watch the program's set-up."""

    def note_load(self) -> None: ...

    def expect_jump(self, *, is_guess: bool = False) -> None: ...

    def leaves_out(self, steps: int) -> None: ...


class LogEngine(Reads, Memory, Protocol):
    """For the patches that log more than a plain value: arrays, objects, generators."""

    @property
    def reader(self) -> JournalReader | None: ...

    def has_room(self, size: int) -> bool: ...

    def log_generators(self, packed: bytes) -> None: ...

    def logged_generators(self) -> bytes | None: ...


class LoaderEngine(LogEngine, Protocol):
    """For the patches of data loaders."""

    @property
    def jump(self) -> bool: ...

    @property
    def other_ranks(self) -> int: ...

    def count_iterator(self) -> int: ...

    def fail(self, error: ResumeError) -> ResumeError: ...


class ErrorEngine(Steps, Protocol):
    """For the patch that logs the errors which the program catches."""

    @property
    def journal(self) -> ResumeJournal | None: ...

    @property
    def reader(self) -> JournalReader | None: ...

    def give_up(self, reason: str) -> None: ...


class ComputeEngine(ErrorEngine, Protocol):
    """For the patches of forwards and backwards."""

    @property
    def evaluation_counts(self) -> bool: ...

    @property
    def roots(self) -> WeakRegistry: ...

    @property
    def optimizers(self) -> WeakRegistry: ...

    def forward(self, module: Any, arguments: tuple[Any, Any]) -> None: ...

    def watch_forward(self, *, needs_backward: bool) -> ForwardUse: ...

    def stale_backward(self) -> None: ...


class OptimizerEngine(Steps, Protocol):
    """For the patches of optimizers, schedulers and gradient scalers."""

    @property
    def optimizers(self) -> WeakRegistry: ...

    @property
    def schedulers(self) -> WeakRegistry: ...

    @property
    def scalers(self) -> WeakRegistry: ...

    def log_flag(self, happens: bool) -> bool: ...


class OutputEngine(Memory, Protocol):
    """For the code that looks after what the program writes."""

    @property
    def has_loaded(self) -> bool: ...

    @property
    def journal(self) -> ResumeJournal | None: ...


class HopEngine(Loop, Protocol):
    """For ``adapters.hop``."""

    def fail(self, error: ResumeError) -> ResumeError: ...


class ForecastEngine(Memory, Protocol):
    @property
    def jump(self) -> bool:
        """Whether the program starts its loop at the wanted step itself."""

    @property
    def left_out(self) -> int:
        """The steps that a way back would leave out now."""

    def time_program(self, stopwatch: Stopwatch | None) -> None:
        """Let this stopwatch count the time of the program's own code."""


class SharedState(KeptState, Protocol):
    """What quorum mode sees of the checkpointer: replicas hand their state to each other."""

    @property
    def saved_step(self) -> int: ...

    @property
    def interval(self) -> int: ...

    def replay_with(self, player: Any) -> None: ...

    def before_step(self, void: Sequence[int]) -> None: ...

    def counted(self) -> Counted: ...

    def counted_before(self) -> Counted | None: ...

    def fingerprint(self) -> int: ...

    def log_late(self, most: int) -> None: ...

    def snapshot(self, arguments: tuple[Any, Any] = ...) -> ProgramSnapshot: ...

    def keep_variables(self) -> None: ...

    def check_shortcut(self) -> None: ...

    def take(self, restored: Any, equal: Mapping[str, Any]) -> None: ...


class ReplicaEngine(Memory, Protocol):
    """For quorum mode, in a replica that trains."""

    @property
    def checkpointer(self) -> SharedState | None: ...

    @property
    def journal(self) -> ResumeJournal | None: ...

    @property
    def roots(self) -> WeakRegistry: ...

    @property
    def optimizers(self) -> WeakRegistry: ...

    @property
    def attempts(self) -> int: ...

    @property
    def iterators(self) -> int: ...

    @property
    def has_loaded(self) -> bool: ...

    def replicate(
        self, on_boundary: Callable[[int, tuple[Any, Any]], None], on_change: Callable[[Any], None]
    ) -> None: ...

    def give_up(self, reason: str) -> None: ...


class NewcomerEngine(ReplicaEngine, Protocol):
    """For quorum mode, in a replica that comes to the step of the others."""

    @property
    def reader(self) -> JournalReader | None: ...

    @property
    def has_read_step(self) -> bool: ...

    def follow(self, reader: JournalReader) -> None: ...

    def aim_at(self, step: int) -> None: ...

    def end_return(self) -> None: ...
