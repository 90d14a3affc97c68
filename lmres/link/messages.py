"""The messages between a worker and its agent, sent as JSON lines over a stream socket. This module does no I/O.

A worker sends a message with ``WorkerSession.send``, and the agent handles it in ``WorkerGroup._on_worker_message``.
The user's program can write to the same socket, so ``LinkReader`` validates every field, and skips lines that are
invalid or too long.

This module needs msgspec, so a worker only imports it after torch, or on failure. Fields named ``monotonic_ms`` are
CLOCK_MONOTONIC timestamps, which are comparable between the two processes.
"""

from __future__ import annotations

import contextlib
import functools
import json
import operator
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Literal, TypeAlias

import msgspec

from lmres.errors import ErrorHint

MAX_LINE_BYTES = 64 * 1024
MAX_CHARS = 4096
Text: TypeAlias = Annotated[str, msgspec.Meta(max_length=MAX_CHARS)]
Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Number: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=1e18)]  # neither NaN nor infinite


def _snake_case(name: str) -> str:
    return re.sub(r"\B([A-Z])", r"_\1", name).lower()


class LinkMessage(msgspec.Struct, frozen=True, tag_field="kind", tag=_snake_case):
    """The base class of all messages between a worker and its agent."""

    def encode(self, redact: Callable[[str], str] = str) -> bytes:
        """Encode the message as a JSON line. Each text passes through ``redact``, and is truncated to ``MAX_CHARS``."""

        def cleaned(text: str) -> str:
            return redact(text[: 2 * MAX_CHARS])[:MAX_CHARS]  # a credential that was cut in two would not be found

        fields = msgspec.to_builtins(self)
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if name == "path" and "://" not in value:  # the agent opens this file
                fields[name] = value[:MAX_CHARS]
            elif isinstance(value, str):
                fields[name] = cleaned(value)
            elif isinstance(value, tuple):
                fields[name] = [cleaned(each) if isinstance(each, str) else each for each in fields[name]]
        # msgspec's encoder rejects lone surrogates, which can occur in paths and exception messages.
        return json.dumps(fields, ensure_ascii=False).encode("utf-8", "backslashreplace") + b"\n"


# -- the process ------------------------------------------------------------------------------------------------------


class Attached(LinkMessage, frozen=True):
    """The bootstrap has attached lmres to this process.

    ``lmres.adapters.bootstrap.attach`` sends this message without importing this module.
    """


class UpdatedSettings(LinkMessage, frozen=True):
    """The settings that an update has changed, each as a line of text for the operator.

    Attributes:
        applied: The settings that took effect.
        overridden: The settings that the program's own checkpoint or the restored state has replaced.
        not_restored: The parts of the training state that the restore has left out or reset.
    """

    applied: tuple[Text, ...]
    overridden: tuple[Text, ...]
    not_restored: tuple[Text, ...] = ()


class ModelBuilt(LinkMessage, frozen=True):
    """A process started by a wrapper script has created a parameter, which identifies it as the training process."""


class WatchStatus(LinkMessage, frozen=True):
    """Reports whether the worker records its progress, and how the agent can request its stack traces.

    Attributes:
        armed: Whether progress is being recorded.
        reason: Why progress is not being recorded.
        signal: The signal that makes the worker dump its stacks, or 0 if it cannot dump them.
        stacks_fd: The worker's file descriptor to which the stacks are written.
    """

    armed: bool
    reason: Text = ""
    signal: Count = 0
    stacks_fd: int = -1


class AbortBuffer(LinkMessage, frozen=True):
    """The worker's file descriptor for the buffer that holds the last output of native code."""

    fd: Count


class FirstStep(LinkMessage, frozen=True):
    """This process has completed its first optimizer step."""

    step: Count


class StartTimes(LinkMessage, frozen=True):
    """A breakdown of the worker's startup time, up to its first step.

    Attributes:
        monotonic_ms: When the measurement began.
        parts: The seconds spent in each category of ``lmres.rendezvous.phases``.
    """

    monotonic_ms: Count
    parts: dict[Text, Number]


class ImportedModules(LinkMessage, frozen=True, tag="modules"):
    """The modules that the program has imported, compressed with ``lmres.link.modules.pack``."""

    packed: bytes


class PartialImports(LinkMessage, frozen=True):
    """Like ``ImportedModules``, but sent during the setup. The program may still import more, or replace itself."""

    packed: bytes


class FilesKeptOpen(LinkMessage, frozen=True, tag="kept_open"):
    """The files that the program keeps open for writing, such as logs, hashed by ``lmres.link.files.path_checksum``."""

    checksums: frozenset[int]


class StepCallSites(LinkMessage, frozen=True, tag="usual_places"):
    """The call sites that every step passes through, hashed by ``lmres.scout.hangs.places.checksums``."""

    checksums: frozenset[int]


class CompileCacheUpdated(LinkMessage, frozen=True, tag="compiled"):
    """The worker has written a new compiler cache bundle."""


class LogLine(LinkMessage, frozen=True):
    """A line for the agent's log. ``level`` takes the same values as the policy's ``observe.log_level``."""

    text: Text
    level: Text


class WorkerStatusEntry(LinkMessage, frozen=True, tag="worker_fact"):
    """An entry that ``lmres status`` shows for this node until its workers restart. An empty value removes it."""

    name: Text
    value: Text


# -- snapshots --------------------------------------------------------------------------------------------------------


class ProtectionStatus(LinkMessage, frozen=True):
    """Reports that parts of the protection are active, or that checks are inactive. The fields become an event.

    Attributes:
        armed: Whether the listed parts are active.
        adapter: The framework adapter or component that is reporting.
        parts: The parts of the protection, or the checks, that this report is about.
        reason: An explanation for the user.
    """

    armed: bool
    adapter: Text
    parts: tuple[Text, ...]
    reason: Text


class ProtectionLost(LinkMessage, frozen=True):
    """The worker cannot take snapshots, or has stopped taking them. It will retry unless ``is_final`` is set."""

    reason: Text
    adapter: Text = "pytorch"
    is_final: bool = True


class SnapshotTaken(LinkMessage, frozen=True):
    """The worker has captured a snapshot of this step, which blocked the program for ``blocking_ms``."""

    step: Count
    bytes: Count
    blocking_ms: Number


class NoteWritten(LinkMessage, frozen=True):
    """The worker has written its journal of outputs, or the record of its saves, into the state directory."""


class NotFinite(LinkMessage, frozen=True):
    """Parameters were NaN or infinite at this step. With ``may_recover``, the run waits for the program to recover."""

    step: Count
    may_recover: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NumericalFault:
    """Non-finite parameters or an abnormal loss, and the range of steps in which the problem began.

    Attributes:
        kind: ``nonfinite`` if a parameter is NaN or infinite. ``spike`` if the loss stays far above its previous level.
            ``shift`` if the loss jumped once and has only fallen since, as after a change in the data.
        since: The fault began after this step.
        step: The fault began at or before this step.
        until: For a spike, the last step at which its cause was still present.
        is_left_to_program: Whether training continues because the program is known to produce NaNs, and may recover by
            itself.
    """

    kind: Literal["nonfinite", "spike", "shift"]
    since: int
    step: int
    until: int = 0
    is_left_to_program: bool = False

    def overlaps(self, since: int, step: int) -> bool:
        """Return whether this could be the same fault as one that began after ``since`` and at or before ``step``.

        The ranges may be one step apart, because a NaN in one rank's shard reaches the other ranks a step later.
        """
        return self.since <= step and since < self.step


class NumericalFaultDetected(LinkMessage, frozen=True, tag="bad_numbers"):
    """The worker has detected a numerical fault.

    Attributes:
        trouble: The fault.
        detail: A description for the user.
        ranks: The ranks on which the fault began, if known.
        waits: Whether the worker has stopped training to wait for a new plan.
    """

    trouble: NumericalFault
    detail: Text
    ranks: tuple[Count, ...] = ()
    waits: bool = False


class FaultDetected(LinkMessage, frozen=True):
    """A detector in the worker has found a fault of this rank. See ``adapters.detectors.detector.Detector``."""

    failure_class: Text
    detail: Text
    step: Count
    wants_replacement: bool


class Losses(LinkMessage, frozen=True):
    """The loss values of recent steps, as reported by one rank of the run.

    Attributes:
        step: The step of the last value in ``losses``.
        losses: One value per step, or None where the loss was missing or not finite.
        update: The root mean square of that step's change to a sample of the parameters.
    """

    step: Count
    losses: tuple[float | None, ...]
    update: Number | None = None


class CannotSeek(LinkMessage, frozen=True):
    """Explains why a resume could only reach the level ``state``. An empty reason retracts the earlier message."""

    reason: Text


class PauseAnswer(LinkMessage, frozen=True):
    """The worker's reply to a pause request. With only ``step`` set, the worker has captured that step and paused.

    Attributes:
        step: The step that the reply refers to.
        not_before: If nonzero, the earliest step that the worker can capture instead.
        problem: If not empty, why the worker cannot capture any step.
    """

    step: Count
    not_before: Count = 0
    problem: Text = ""


class PauseTimedOut(LinkMessage, frozen=True, tag="pause_left"):
    """The pause at this step timed out, so the worker continued without being released by the agent."""

    step: Count


class UserSaveStarted(LinkMessage, frozen=True, tag="program_saves"):
    """The program has started writing a user checkpoint."""

    path: Text


class UserLoadStarted(LinkMessage, frozen=True, tag="program_loads"):
    """The program has started loading a user checkpoint during setup.

    Attributes:
        path: The checkpoint's path.
        written_s: The Unix time at which this job wrote the checkpoint, or 0 if this job did not write it.
    """

    path: Text
    written_s: Number


# -- the resume -------------------------------------------------------------------------------------------------------


class StateLoaded(LinkMessage, frozen=True):
    """Announces the size of the state to be copied into the program. The worker shows no progress during the copy."""

    bytes: Count


class SeekStarted(LinkMessage, frozen=True, tag="seeks"):
    """The program's setup has ended, so later errors are attributed to the resume."""


class StateRestored(LinkMessage, frozen=True):
    """The training state of this step has been restored. The fields become an event."""

    step: Count
    source: Text
    bytes: Count
    duration_ms: Number


class PassRestored(LinkMessage, frozen=True):
    """The restored position in the longest running pass of a data loader: so many of its batches are delivered."""

    length: Count = 0
    batch: Count = 0


class LevelReached(LinkMessage, frozen=True):
    """Reports the resume level, once the worker has completed a new step.

    Attributes:
        level: The resume level that was reached.
        step: The step that the report refers to.
        reason: What differs from the run before the restart.
        verified: What was found equal to the same step before the restart.
    """

    level: Text
    step: Count
    reason: Text = ""
    verified: Text = ""


class VerificationEnded(LinkMessage, frozen=True, tag="proof_ended"):
    """Verification has no more repeated steps to compare.

    Attributes:
        way: The resume strategy, if repeated steps have verified it now or earlier in the run. Otherwise empty.
        step: The step that the report refers to.
        matching_steps: The number of repeated steps that have verified this resume, or 0 if there were too few.
    """

    way: Text
    step: Count
    matching_steps: Count = 0


class ProgramBegan(LinkMessage, frozen=True):
    """The program started training without a state restored by lmres.

    Attributes:
        step: The step at which the program started.
        loaded: Whether the program loaded a user checkpoint.
    """

    step: Count
    loaded: bool


# -- replicas of quorum mode ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Participation:
    """A replica's part in its last reconciliation.

    Attributes:
        sender: The donor that is healing this replica or has healed it, if any.
    """

    sender: int | None = None


class ReplicasReconciled(LinkMessage, frozen=True, tag="replicas_met"):
    """The worker has completed a reconciliation with the other replicas."""

    participation: Participation


class NeedsAllReplicas(LinkMessage, frozen=True):
    """The program has made its first collective that would wait for a missing replica, at the line ``source``."""

    source: Text


class CollectiveEstimated(LinkMessage, frozen=True):
    """The result of a reduction or gather of the program lacks a replica. The fields become an event.

    Attributes:
        source: The source line that called the collective.
        result: What the collective computes, such as ``sum``, ``maximum`` or ``gather``.
        step: The number of completed steps, or 0 during the setup.
        live: The number of replicas that contributed.
        replicas: The number of replicas in a complete quorum.
        follows_evaluation: Whether the program has evaluated a model since its last step.
    """

    source: Text
    result: Text
    step: Count
    live: Count
    replicas: Count
    follows_evaluation: bool = False


class ReplicasDiverged(LinkMessage, frozen=True, tag="difference"):
    """A check for silent data corruption found a mismatch (see ``lmres.quorum.corruption``).

    Attributes:
        check: ``state`` if the replicas' states differ, ``replay`` if their replay results differ, or ``once`` if two
            replays on this rank differ from each other.
        step: The step that was checked.
        what: The model part that was replayed.
        groups: The ranks, grouped by equal results.
        rank: The reporting worker's rank.
        leaves: Whether this replica leaves the quorum because of the mismatch.
    """

    check: Literal["state", "replay", "once"]
    step: int
    what: Text
    groups: tuple[tuple[int, ...], ...]
    rank: int
    leaves: bool


# -- signals and exit -------------------------------------------------------------------------------------------------


class GotSignal(LinkMessage, frozen=True):
    """The worker received a signal that may terminate the program.

    Attributes:
        name: The signal's name.
        is_held: Whether the worker defers the signal until the current step has been captured.
    """

    name: Annotated[str, msgspec.Meta(max_length=20)]
    is_held: bool = False


class SignalsSurvived(LinkMessage, frozen=True):
    """Training has continued despite the signals received so far."""


class LoopEnded(LinkMessage, frozen=True):
    """The program has left its training loop, and the state at that moment has been captured.

    Attributes:
        step: The last completed step.
        is_stopped: Whether the program stopped itself because of a time limit, without finishing training.
    """

    step: Count
    is_stopped: bool


class StepRequired(LinkMessage, frozen=True):
    """The resume has failed if the program ends before this step. 0 withdraws the requirement."""

    step: Count

    def describe_end(self, subject: str, last_step: int) -> str:
        """Return the reason for the failure of a resume whose program or loop has ended after ``last_step``."""
        return f"the resumed {subject} ended after step {last_step}, but the run had gone on to step {self.step}"


class Crashed(LinkMessage, frozen=True):
    """The process is exiting because of an exception.

    Attributes:
        type: The name of the exception's class.
        message: The exception's message.
        last_lines: The last lines of the traceback.
        step: The number of completed steps.
        monotonic_ms: When the process failed.
        is_early: Whether the process was started by a wrapper script and has not trained. It may then be a helper
            process whose failure the wrapper expects.
        hint: What the worker knows about the cause.
    """

    type: Text
    message: Text
    last_lines: tuple[Text, ...]
    step: Count
    monotonic_ms: Count
    is_early: bool = False
    hint: ErrorHint = ""


class AwaitingRelease(LinkMessage, frozen=True, tag="holding"):
    """The failed worker has printed its traceback, and waits for ``Release``."""


class Release(LinkMessage, frozen=True):
    """Allows a failed worker to exit. This is the agent's only message; its other requests use the progress page."""


_ANY_MESSAGE = functools.reduce(operator.or_, LinkMessage.__subclasses__())


class LinkReader:
    """Decodes one channel's byte stream into messages, and counts the skipped lines in ``invalid_lines``."""

    def __init__(self) -> None:
        self._partial_line = b""
        self.invalid_lines = 0

    def feed(self, data: bytes) -> list[LinkMessage]:
        """Consume received bytes, and return the messages that are now complete, in order."""
        *lines, partial_line = (self._partial_line + data).split(b"\n")
        self._partial_line = partial_line[: MAX_LINE_BYTES + 1]  # keep just enough to detect an overlong line

        messages: list[LinkMessage] = []
        for line in lines:
            with contextlib.suppress(ValueError, RecursionError, msgspec.ValidationError):
                if len(line) <= MAX_LINE_BYTES:
                    messages.append(msgspec.convert(json.loads(line), _ANY_MESSAGE))
        self.invalid_lines += len(lines) - len(messages)
        return messages
