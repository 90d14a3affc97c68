"""Reports snapshots, resumes, pauses and numerical faults from a worker to its agent."""

import os
import time
from collections.abc import Iterable

from lmres.adapters.runtime import nccl_errors
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.link import messages
from lmres.link.modules import pack
from lmres.link.page import EXTRA_STEPS_OFFSET, PAUSE, PAUSE_OFFSET
from lmres.system.formatting import pluralize
from lmres.system.log_output import write_log_line

SNAPSHOT_REPORT_INTERVAL_S = 1.0
UNTHROTTLED_SNAPSHOTS = 3


class Reporter:
    """The interface through which the snapshot and resume code communicates with the agent.

    Most methods send a single message. See ``lmres.link.messages`` for the meaning of the fields.
    """

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self._num_snapshots = 0
        self._last_report_s = 0.0
        self._nonfinite_reported = False

    def report_snapshot(self, step: int, size: int, blocking_ms: float) -> None:
        """Report a captured snapshot. After the first few snapshots, reports are limited to one per second."""
        self._num_snapshots += 1
        now_s = time.monotonic()
        if self._num_snapshots > UNTHROTTLED_SNAPSHOTS and now_s - self._last_report_s < SNAPSHOT_REPORT_INTERVAL_S:
            return
        self._last_report_s = now_s
        self._session.send(messages.SnapshotTaken(step, size, round(blocking_ms, 3)))

    def report_note(self) -> None:
        self._session.send(messages.NoteWritten())

    def report_state_loaded(self, size: int) -> None:
        self._session.send(messages.StateLoaded(size))

    def report_seeking(self) -> None:
        self._session.send(messages.SeekStarted())

    def report_restored(self, step: int, source: str, size: int, duration_ms: float) -> None:
        """Report that the training state has been restored.

        Args:
            step: The restored step.
            source: Where the state was loaded from.
            size: The size of the state in bytes.
            duration_ms: How long the restore took.
        """
        self._session.send(messages.StateRestored(step, source, size, round(duration_ms, 3)))

    def report_restored_passes(self, passes: Iterable[tuple[int, int]]) -> None:
        """Report the length and the number of delivered batches of each running pass of a data loader."""
        self._session.send(messages.PassRestored(*max(passes, default=(0, 0))))

    def report_resume_level(self, level: str, step: int, reason: str, verified: str) -> None:
        """Report how faithful the resume was.

        Args:
            level: The resume level that was reached.
            step: The step that the level applies to.
            reason: What differs from the run before the restart, if anything.
            verified: What verification found to be equal to the run before the restart.
        """
        self._session.send(messages.LevelReached(level, step, reason, verified))

    def report_verified(self, strategy: str, step: int, matching_steps: int) -> None:
        self._session.send(messages.VerificationEnded(strategy, step, matching_steps))

    def report_updated_settings(self, settings: messages.UpdatedSettings) -> None:
        self._session.send(settings)

    def report_cannot_seek(self, reason: str) -> None:
        self._session.send(messages.CannotSeek(reason))

    def report_program_start(self, step: int, *, loaded: bool) -> None:
        self._session.send(messages.ProgramBegan(step, loaded))

    def report_loop_end(self, step: int, *, is_stopped: bool) -> None:
        self._session.send(messages.LoopEnded(step, is_stopped))

    def report_user_save(self, path: str) -> None:
        self._session.send(messages.UserSaveStarted(path))

    def report_user_load(self, path: str, written_s: float) -> None:
        self._session.send(messages.UserLoadStarted(path, written_s))

    def report_nonfinite(self, step: int) -> None:
        """Report non-finite parameters. Only the first call sends a message, because the condition persists."""
        if not self._nonfinite_reported:
            self._nonfinite_reported = True
            self._session.send(messages.NotFinite(step))

    def send(self, message: messages.LinkMessage) -> None:
        self._session.send(message)

    def report_and_exit(self, fault: messages.NumericalFaultDetected) -> None:
        """Report a numerical fault, and exit once the agent has a plan.

        If NCCL has failed, that is reported instead, because an aborted collective explains any values. If the process
        is already crashing, this returns after the report and lets the crash end the process.
        """
        group = nccl_errors.failed_group()
        if group is None:
            self._session.send(fault)
        elif not self._session.crashing:
            text = f"NCCL operation failed in process group {group}, and has left invalid values"
            now_ms = time.monotonic_ns() // 1_000_000
            self._session.send(
                messages.Crashed(
                    "torch.distributed.DistBackendError", text, (), self._session.step, now_ms, hint="invalid_values"
                )
            )
        if not self._session.crashing:
            self._session.mark_crashing()
            try:
                self._session.wait_for_release()
            finally:  # also if the time limit of internal code, or a signal handler, ends the wait
                os._exit(1)

    def report_protection_off(self, reason: str, *, is_final: bool = True) -> None:
        self._session.send(messages.ProtectionLost(reason, is_final=is_final))

    def report_protection_on(self, adapter: str, parts: list[str], remark: str) -> None:
        """Report that snapshots are being taken.

        Args:
            adapter: The name of the framework adapter in use.
            parts: The components of the training state that are captured.
            remark: A note for the user, or an empty string. Rank 0 also logs it.
        """
        self._session.send(messages.ProtectionStatus(True, adapter, tuple(parts), remark or "capturing"))
        if remark and os.environ.get("RANK", "0") == "0":
            write_log_line(f"lmres: {remark}")

    def requested_pause_step(self) -> int:
        """Return the step after which the agent wants the worker to pause, or 0 if no pause is requested."""
        return int(PAUSE.unpack_from(self._session.page, PAUSE_OFFSET)[0])

    def extra_steps_before_pause(self) -> int:
        """Return how many more steps the worker runs between capturing the requested step and pausing."""
        return int(PAUSE.unpack_from(self._session.page, EXTRA_STEPS_OFFSET)[0])

    def report_paused(self, step: int, *, not_before: int = 0, problem: str = "") -> None:
        self._session.send(messages.PauseAnswer(step, not_before, problem))

    def report_pause_timeout(self, step: int) -> None:
        self._session.send(messages.PauseTimedOut(step))

    def mark_progress(self) -> None:
        self._session.mark_progress()

    def report_replay_coverage(self, covered: int, modules: int, reason: str) -> None:
        """Report how many modules can be replayed, and why the rest cannot."""
        if covered:
            part = f"replay: {covered} of {pluralize(modules, 'module')}"
            default_reason = "all modules that were called"
        else:
            part = "replay"
            default_reason = "the model has no module that can be replayed"
        self._session.send(messages.ProtectionStatus(covered > 0, "pytorch", (part,), reason or default_reason))

    def report_check_off(self, part: str, reason: str) -> None:
        """Report that a detector does not work for this program, and why."""
        self._session.send(messages.ProtectionStatus(False, "detection", (part,), reason))

    def report_comparison_status(self, reason: str, *, armed: bool) -> None:
        """Report that this rank is compared with other replicas, or why it is not."""
        self._session.send(messages.ProtectionStatus(armed, "corruption", ("corruption",), reason))

    def report_difference(self, difference: messages.ReplicasDiverged) -> None:
        self._session.send(difference)


def report_modules(session: WorkerSession) -> None:
    """Send the program's imported modules to the agent, for warm starts. Takes a few milliseconds and never raises."""
    try:
        names = [*session.import_order.report(), *session.requested_modules]
        session.send(messages.ImportedModules(pack(names)))
    except Exception as error:
        write_log_line(f"lmres: failed to report the imported modules to the agent; restarts may be slower: {error!r}")


def mark_credentials(session: WorkerSession) -> None:
    """Let ``lmres report`` recognize credentials that only the worker has, as from a wrapper. Never raises."""
    from lmres.system.credential_marks import write_marks

    try:
        write_marks(session.environment["LMRES_STATE_DIR"])
    except Exception as error:
        write_log_line(f"lmres: failed to mark this worker's credentials, so lmres report may show them: {error!r}")
