"""The messages between a worker and its agent: one JSON object on each line of a stream socket. Pure.

Each message is a class below. A worker sends one with ``WorkerSession.send``, and the agent gets it in
``WorkerGroup._on_worker_message``. The user's program can write to the same socket, so ``LinkReader`` checks every field. It
skips a line that is too long or is no valid message.

A worker imports this module only after torch, or when it fails, because it needs msgspec. Times that are named
``monotonic_ms`` are of CLOCK_MONOTONIC, which both processes share.
"""

from __future__ import annotations

import contextlib
import functools
import json
import operator
import re
from dataclasses import dataclass
from typing import Annotated, Literal, TypeAlias

import msgspec

MAX_LINE_BYTES = 64 * 1024
MAX_CHARS = 4096
Text: TypeAlias = Annotated[str, msgspec.Meta(max_length=MAX_CHARS)]
Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Number: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=1e18)]  # neither NaN nor infinite


def _snake_case(name: str) -> str:
    return re.sub(r"\B([A-Z])", r"_\1", name).lower()


class LinkMessage(msgspec.Struct, frozen=True, tag_field="kind", tag=_snake_case):
    """The base of all messages."""

    def encode(self) -> bytes:
        """Return the line of this message. Texts are cut to ``MAX_CHARS``."""
        fields = msgspec.to_builtins(self)
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if isinstance(value, str):
                fields[name] = value[:MAX_CHARS]
        # Not msgspec's own encoder: it refuses the lone surrogates that a path or an exception may have.
        return json.dumps(fields, ensure_ascii=False).encode("utf-8", "backslashreplace") + b"\n"


# -- the process ------------------------------------------------------------------------------------------------------


class Attached(LinkMessage, frozen=True):
    """The bootstrap runs in this process. ``lmres.adapters.bootstrap.attach`` sends it without this module."""


class ModelBuilt(LinkMessage, frozen=True):
    """A process below a wrapper has made a parameter, so it is the one that trains."""


class WatchStatus(LinkMessage, frozen=True):
    """The worker records its progress (``armed``), or it does not, for this ``reason``. When it gets ``signal``, it
    writes its stacks to its descriptor ``stacks_fd``; 0 if it cannot."""

    armed: bool
    reason: Text = ""
    signal: Count = 0
    stacks_fd: int = -1


class AbortBuffer(LinkMessage, frozen=True):
    """The worker's descriptor of the buffer with what its compiled code has printed last."""

    fd: Count


class FirstStep(LinkMessage, frozen=True):
    """This process has completed its first optimizer step."""

    step: Count


class StartTimes(LinkMessage, frozen=True):
    """The seconds from ``monotonic_ms`` to the first step, by the parts of ``lmres.rendezvous.phases``."""

    monotonic_ms: Count
    parts: dict[Text, Number]


class ImportedModules(LinkMessage, frozen=True, tag="modules"):
    """What the program has imported, as ``lmres.link.modules.pack`` returns it."""

    packed: bytes


class FilesKeptOpen(LinkMessage, frozen=True, tag="kept_open"):
    """The files that the program keeps open for writing, such as its logs, as ``lmres.link.files.path_checksum``."""

    checksums: frozenset[int]


class StepCallSites(LinkMessage, frozen=True, tag="usual_places"):
    """The places that each step passes, as ``lmres.scout.hangs.places.checksums``."""

    checksums: frozenset[int]


class CompileCacheUpdated(LinkMessage, frozen=True, tag="compiled"):
    """The worker has written a new bundle of compiled code."""


class LogLine(LinkMessage, frozen=True):
    """A line for the agent's log. ``level``: as in ``observe.log_level``."""

    text: Text
    level: Text


class WorkerStatusEntry(LinkMessage, frozen=True, tag="worker_fact"):
    """Something that ``lmres status`` shows for this node, until its workers restart. An empty value removes it."""

    name: Text
    value: Text


# -- snapshots --------------------------------------------------------------------------------------------------------


class ProtectionStatus(LinkMessage, frozen=True):
    """These ``parts`` of the protection work (``armed``), or these checks do not. The fields become an event."""

    armed: bool
    adapter: Text
    parts: tuple[Text, ...]
    reason: Text


class ProtectionLost(LinkMessage, frozen=True):
    """The worker takes no snapshots, or no longer. Unless that ``is_final``, it will try again."""

    reason: Text
    adapter: Text = "pytorch"
    is_final: bool = True


class SnapshotTaken(LinkMessage, frozen=True):
    """The worker has captured this step, and its program has waited ``blocking_ms`` for that."""

    step: Count
    bytes: Count
    blocking_ms: Number


class NotFinite(LinkMessage, frozen=True):
    """Parameters were NaN or infinite at this step. ``may_recover``: the run waits for the program to repair them."""

    step: Count
    may_recover: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NumericalFault:
    """Bad numbers that began at ``step``, or at the earliest after the step ``since``.

    - ``nonfinite``: a parameter is NaN or infinite.
    - ``spike``: the loss stays far above its level. Its cause has lasted until the step ``until``.
    - ``shift``: the loss has jumped once and has only fallen since, as after a change of the data.

    ``is_left_to_program``: the program is known to cause NaN, so it trains on and may recover by itself.
    """

    kind: Literal["nonfinite", "spike", "shift"]
    since: int
    step: int
    until: int = 0
    is_left_to_program: bool = False

    def overlaps(self, since: int, step: int) -> bool:
        """Return whether this may be the trouble that began after ``since`` and by ``step``.

        NaN in the shard of one rank reaches the other ranks a step later.
        """
        return self.since <= step and since < self.step


class NumericalFaultDetected(LinkMessage, frozen=True, tag="bad_numbers"):
    """The worker has found a ``trouble``. ``ranks``: those on which it began, if they are known.
    ``waits``: the worker has stopped, and waits for a plan."""

    trouble: NumericalFault
    detail: Text
    ranks: tuple[Count, ...] = ()
    waits: bool = False


class Losses(LinkMessage, frozen=True):
    """The losses of the steps up to ``step``, from one rank of the run. None: it was not finite, or there was none.
    ``update``: how far that step has moved a sample of the parameters, as the root of the mean square."""

    step: Count
    losses: tuple[float | None, ...]
    update: Number | None = None


class CannotSeek(LinkMessage, frozen=True):
    """Why a resume would reach only the level ``state``; empty if there is no reason any more."""

    reason: Text


class PauseAnswer(LinkMessage, frozen=True):
    """The worker waits at this step, which it has captured. Or it can capture no step before ``not_before``, or none at
    all because of a ``problem``."""

    step: Count
    not_before: Count = 0
    problem: Text = ""


class PauseTimedOut(LinkMessage, frozen=True, tag="pause_left"):
    """The worker has left its pause at this step without permission, after its time limit."""

    step: Count


class UserSaveStarted(LinkMessage, frozen=True, tag="program_saves"):
    """The program begins to write a checkpoint of its own."""

    path: Text


class UserLoadStarted(LinkMessage, frozen=True, tag="program_loads"):
    """The program's set-up begins to load a checkpoint. ``written_s``: when this job wrote it (Unix time), else 0."""

    path: Text
    written_s: Number


# -- the resume -------------------------------------------------------------------------------------------------------


class StateLoaded(LinkMessage, frozen=True):
    """The size of the state that will be copied into the program, which takes time without progress."""

    bytes: Count


class SeekStarted(LinkMessage, frozen=True, tag="seeks"):
    """The program's set-up has ended, so an error from now on is one of the resume."""


class StateRestored(LinkMessage, frozen=True):
    """The program has the state of this step. The fields become an event."""

    step: Count
    source: Text
    bytes: Count
    duration_ms: Number


class LevelReached(LinkMessage, frozen=True):
    """The level that the resume has reached, once a new step is made. ``reason``: what differs. ``verified``: what was
    equal to the step from before the restart."""

    level: Text
    step: Count
    reason: Text = ""
    verified: Text = ""


class VerificationEnded(LinkMessage, frozen=True, tag="proof_ended"):
    """No step is left to compare. ``way``: that of this resume if repeated steps have proved it, now or earlier in the
    run; else empty."""

    way: Text
    step: Count


class ProgramBegan(LinkMessage, frozen=True):
    """The program begins by itself at this step. ``loaded``: from a checkpoint of its own."""

    step: Count
    loaded: bool


# -- replicas of quorum mode ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Participation:
    """What the workers of a replica have learned when they last met the others, after ``step``.

    Each later step has a batch for each of the ``replicas``, and ``absent`` of these are not trained. Until then there
    were so many ``batches``, and ``missed`` were not trained. ``sender``: the replica that gives this one its state, or
    gave it.
    """

    step: int = 0
    replicas: int = 0
    absent: int = 0
    batches: int = 0
    missed: int = 0
    sender: int | None = None

    def batch_counts_at(self, step: int) -> tuple[int, int]:
        """Return ``batches`` and ``missed`` after a later step."""
        steps = max(0, step - self.step)
        return self.batches + steps * self.replicas, self.missed + steps * self.absent


class ReplicasReconciled(LinkMessage, frozen=True, tag="replicas_met"):
    """The worker has met the other replicas."""

    participation: Participation


class ReplicasDiverged(LinkMessage, frozen=True, tag="difference"):
    """Replicas differ (``lmres.quorum.corruption``). ``what``: the part that was replayed. ``groups``: the ranks that
    agree with each other. ``rank``: the worker's own. ``leaves``: it has left the training."""

    check: Literal["state", "replay", "once"]
    step: int
    what: Text
    groups: tuple[tuple[int, ...], ...]
    rank: int
    leaves: bool


# -- the end ----------------------------------------------------------------------------------------------------------


class GotSignal(LinkMessage, frozen=True):
    """A signal may end the program. ``is_held``: the worker holds it back until the step is captured."""

    name: Annotated[str, msgspec.Meta(max_length=20)]
    is_held: bool = False


class SignalsSurvived(LinkMessage, frozen=True):
    """The signals so far have not ended the training."""


class LoopEnded(LinkMessage, frozen=True):
    """The program has left its training loop, and the state at that moment is captured. ``is_stopped``: it has stopped
    itself by a clock, and has not finished."""

    step: Count
    is_stopped: bool


class Crashed(LinkMessage, frozen=True):
    """An exception ends the process. ``last_lines``: of its traceback. ``is_early``: it runs below a wrapper and has
    not trained, so it may be a helper whose failure the wrapper expects."""

    type: Text
    message: Text
    last_lines: tuple[Text, ...]
    step: Count
    monotonic_ms: Count
    is_early: bool = False


class AwaitingRelease(LinkMessage, frozen=True, tag="holding"):
    """The failed worker has printed its traceback, and waits for ``Release``."""


class Release(LinkMessage, frozen=True):
    """A failed worker may exit. This is the only message from the agent; its other requests are words on the page."""


_ANY_MESSAGE = functools.reduce(operator.or_, LinkMessage.__subclasses__())


class LinkReader:
    """Splits the bytes of one channel into messages. ``junk`` is the number of invalid lines."""

    def __init__(self) -> None:
        self._partial_line = b""
        self.invalid_lines = 0

    def feed(self, data: bytes) -> list[LinkMessage]:
        """Return the messages that ``data`` completes, in order."""
        *lines, partial_line = (self._partial_line + data).split(b"\n")
        self._partial_line = partial_line[: MAX_LINE_BYTES + 1]  # enough to know later that the line is too long

        messages: list[LinkMessage] = []
        for line in lines:
            with contextlib.suppress(ValueError, RecursionError, msgspec.ValidationError):
                if len(line) <= MAX_LINE_BYTES:
                    messages.append(msgspec.convert(json.loads(line), _ANY_MESSAGE))
        self.invalid_lines += len(lines) - len(messages)
        return messages
