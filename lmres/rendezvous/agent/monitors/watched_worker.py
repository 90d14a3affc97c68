"""Track one worker for the hang monitor: its process state, its progress, its current stall and its timeout."""

import os
import time
from dataclasses import dataclass, replace
from typing import Literal

from lmres.gemini.protocol.limits import replication_timeout_s
from lmres.rendezvous.agent.monitors.stall_inspector import StallInspector
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import read_process
from lmres.rendezvous.workers.progress import PageView
from lmres.rendezvous.workers.stacks import MAX_WAIT_S, StackReader
from lmres.rendezvous.workers.threads import transferred_bytes
from lmres.scout.hangs import timeout
from lmres.scout.hangs.activity import BULK_BYTES, Activity
from lmres.scout.hangs.devices import may_be_blocked_in_launch
from lmres.scout.hangs.in_force import HangTimeouts, automatic_timeouts, single_timeout
from lmres.scout.hangs.report import (
    EMPTY_PAGE_REASON,
    MAX_STACK_LINES,
    WORK_PHASES,
    DeviceTiming,
    GroupObservation,
    RankTiming,
    WorkerObservation,
)
from lmres.scout.hangs.standstill import STOPPED_PLACE
from lmres.scout.hangs.timeout import (
    SETUP_TIMEOUT_MS,
    InactivityTimer,
    StallHistory,
    awaited_timeout_ms,
    counts_toward_history,
    early_wait,
    resume_timeout_ms,
    short_timeout_ms,
    timeout_ms,
)
from lmres.system.stacks import program_frame, truncate_stack

_UNKNOWN_COUNT = -1
"""Placeholder for the progress count of a worker whose progress page cannot be read."""
_RECORDER_POLL_S = 0.01
_MS_PER_TICK = 1000 // os.sysconf("SC_CLK_TCK")
_FLOW_WINDOW_MS = 900
"""The least time between two readings of a worker's I/O counters."""
_STABLE_STATES = frozenset("TtZX")
"""Process states that are accepted immediately. Other states change quickly, and must be seen twice in a row."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlyRestartTerms:
    """The conditions under which a worker at a standstill is restarted before its timeout.

    Attributes:
        recovery_ms: The cost of a recovery in this run.
        known_places: The lines that have caused an early restart before, and must not cause another.
    """

    recovery_ms: int
    known_places: frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedPause:
    """A time without progress after the first step, which has ended by itself. See the event ``pause_ended``."""

    step: int
    duration_s: float
    standstill: str
    place: str


class _CheckpointFlow:
    """Counts the moments at which data was flowing while a worker saved or loaded a checkpoint.

    Attributes:
        count: The number of such moments. It adds to the worker's progress events.
        last_ms: The time of the latest one.
    """

    def __init__(self, pid: int) -> None:
        self.count = 0
        self.last_ms = 0
        self._pid = pid
        self._bytes: int | None = None
        self._read_ms = 0

    def update(self, view: PageView, at_ms: int) -> None:
        if view.phase != "checkpoint_io" and not view.saves:
            self._bytes = None
        elif at_ms - self._read_ms >= _FLOW_WINDOW_MS:
            previous_bytes, self._bytes = self._bytes, transferred_bytes(self._pid)
            self._read_ms = at_ms
            if previous_bytes is not None and self._bytes is not None and self._bytes - previous_bytes >= BULK_BYTES:
                self.count += 1
                self.last_ms = at_ms


class WatchedWorker:
    """The hang monitor's view of one worker.

    Args:
        worker: The worker process.
        at_ms: The monotonic time at which monitoring starts.
        history: The program's past stalls, to which this worker's stalls are added.
        restores: Whether the worker starts from a snapshot or from another replica's state.
        is_replica: Whether the run is in quorum mode. The resume timeout then excludes the setup, which blocks no other
            replica but may wait for one without visible activity.
        awaited_step: The step up to which a pause is awaited, because restarts have not removed it, if any.

    Attributes:
        quiet: Measures the time since the worker last made progress.
        view: The latest successful reading of the progress page.
        state: The debounced process state, as a letter from ``/proc``.
        stall: The inspection results of the current stall.
        ended_pause: The pause that the latest poll has found to be over, if any.
    """

    def __init__(
        self,
        worker: WorkerProcess,
        at_ms: int,
        history: StallHistory,
        *,
        restores: bool,
        is_replica: bool = False,
        awaited_step: int | None = None,
    ) -> None:
        self.worker = worker
        self._history = history
        self._restores = restores
        self._is_replica = is_replica
        self._awaited_step = awaited_step
        self._reset(at_ms)

    def _reset(self, at_ms: int) -> None:
        """Start monitoring the current training process. Below a wrapper, a helper process may have preceded it."""
        self._pid = self.worker.training_pid
        self.start_ms = at_ms
        self.quiet = InactivityTimer()
        self.view: PageView | None = None
        self.read_error = ""
        self.state = ""
        self.has_exited = False
        self.is_exempt = False
        self.timeout_ms = 0
        self.ordinary_timeout_ms = 0
        """The timeout that would apply without an early restart."""
        self.is_awaited = False
        """Whether the long timeout counts from the last sign of activity, instead of from the last progress."""
        self.stall = StallInspector()
        self.ended_pause: EndedPause | None = None
        self._stack_reader: StackReader | None = None
        self._has_answered = False
        self._flow = _CheckpointFlow(self._pid)
        self._progress_count: int | None = None
        self._computed_ms = 0
        """Until when in the current stall the main thread was seen computing."""
        self._raw_state = ""
        self._polled_ms = at_ms
        self._cpu_ms = 0
        self._is_computing = False
        """Whether the process has used half a core since the previous poll, all of it within the current stall."""
        self._first_step_view: PageView | None = None
        self._was_stopped = False
        """Whether the worker was stopped (SIGSTOP) during the current stall."""

    def poll(self, at_ms: int, *, is_exempt: bool) -> None:
        """Read the worker's progress page and process state, and add a stall that has just ended to the history.

        Args:
            at_ms: The current monotonic time.
            is_exempt: Whether to suspend hang detection, because the worker has failed or is being stopped.
        """
        worker = self.worker
        if worker.training_pid != self._pid:
            self._reset(at_ms)
        attached = worker.attached
        if not self.has_exited:
            self.has_exited = worker.exit_status() is not None or (attached is not None and attached.has_exited)
        self.is_exempt = is_exempt
        self.ended_pause = None
        was_stopped = self.is_stopped
        self._update_process_state(at_ms)
        if self.is_stopped != was_stopped:
            self.stall.record_movement(self.quiet.quiet_ms)
        self._update_progress(at_ms)
        if at_ms - self._polled_ms > InactivityTimer.MAX_TICK_MS:  # the whole job may have been suspended
            self.stall.record_movement(self.quiet.quiet_ms)
        self._polled_ms = at_ms

    def _update_process_state(self, at_ms: int) -> None:
        process = read_process(self._pid)
        if process is not None:
            previous_ms, self._cpu_ms = self._cpu_ms, process.cpu_ticks * _MS_PER_TICK
            self._is_computing = self._cpu_ms - previous_ms > max(3 * _MS_PER_TICK, (at_ms - self._polled_ms) // 2)
        if self.has_exited:
            raw_state = "Z"
        elif process is not None:
            raw_state = process.state
        else:
            raw_state = ""

        if raw_state in _STABLE_STATES or raw_state == self._raw_state:
            self.state = raw_state
        elif not self.state or self.state in _STABLE_STATES:
            self.state = "S"
        self._raw_state = raw_state

    def _update_progress(self, at_ms: int) -> None:
        view = self.worker.progress.read(self._pid)
        if view is None:
            self.read_error = self.worker.progress.read_error or "its progress page cannot be read"
            if self.is_stopped:
                self.quiet.update(_UNKNOWN_COUNT, at_ms, at_ms)
            return

        self.read_error = ""
        self._flow.update(view, at_ms)
        count = view.event_count + view.step + self._flow.count  # only the main thread records events, but any may step
        has_progressed = count != self._progress_count
        self._progress_count = count
        ended_stall_ms = self.quiet.update(count, max(view.event_ns // 1_000_000, self._flow.last_ms), at_ms)
        self._record_stall(ended_stall_ms)
        self.view = view
        if has_progressed:
            self.stall = StallInspector()
            self._was_stopped = False
            self._is_computing = False
        if has_progressed or self.state == "R":
            self._computed_ms = self.quiet.quiet_ms
        if self.is_stopped:
            self._was_stopped = True
        if self._first_step_view is None and view.first_ns:
            self._first_step_view = view
            self._history.has_stepped = True

    def _record_stall(self, quiet_ms: int) -> None:
        view = self.view
        if view is None:
            return
        if self.is_awaited and view.in_loop and not self._was_stopped:
            self._history.awaited_ms = max(self._history.awaited_ms, quiet_ms)
        if quiet_ms:
            for kind, duration_ms in self.stall.standstills_ms.items():
                self._history.record_standstill(kind, duration_ms)
        if self._first_step_view is not None:
            if counts_toward_history(view.phase, stopped=self._was_stopped):
                self._history.record(quiet_ms, self._stuck_ms(view, quiet_ms))
                if quiet_ms >= timeout.IDLE_INSPECTION_MS and not self.stall.waits_for_ranks:
                    standstill = self.stall.standstill or ""
                    self.ended_pause = EndedPause(
                        step=view.step, duration_s=quiet_ms / 1000, standstill=standstill, place=self._place
                    )
        elif not self._was_stopped:
            self._history.record_startup(quiet_ms, phase=view.phase, in_loop=view.in_loop)

    def _stuck_ms(self, view: PageView, quiet_ms: int) -> int:
        """Return for how many milliseconds of a stall the worker appeared stuck.

        Waits for other ranks do not count, because those ranks may be evaluating.
        """
        if self.steps < timeout.SETTLED_STEPS - 1:  # The second step may still be compiling.
            return 0
        device = view.device
        if device is not None and device.state == "works":
            return device.quiet_ms
        has_waited_for_device = device is not None and 2 * device.stall_ms >= quiet_ms
        if has_waited_for_device or self.stall.waits_for_ranks or self.stall.activity is not None:
            return 0
        return quiet_ms - self.stall.last_activity_ms

    def update_timeout(self, setting_s: float | Literal["auto"], terms: EarlyRestartTerms | None = None) -> None:
        """Recompute ``timeout_ms``, inspecting the worker during a long stall.

        Args:
            setting_s: The policy's ``detection.hang_timeout_s``.
            terms: The conditions of an early restart, or None if the run must not make one.
        """
        view = self.view
        phase = view.phase if view is not None else "start"
        in_loop = view is not None and view.in_loop
        group_timeout_ms = view.group_timeout_ms if view is not None else 0
        limit_ms = timeout_ms(
            setting_s,
            self._history,
            phase=phase,
            steps=self.steps,
            stopped=self.is_stopped,
            in_loop=in_loop,
            group_timeout_ms=group_timeout_ms,
            computed_ms=self._computed_ms,
        )

        restore_ms = 0
        resume_ms = None
        if self.is_resuming and not self.is_stopped:
            # Allow extra time for copying the state into the program, which records no progress.
            restore_ms = round(1000 * replication_timeout_s(self.worker.reported.restore_bytes))
            if view is not None and (view.in_loop or not self._is_replica):
                resume_ms = resume_timeout_ms(setting_s, self._history, phase=phase, in_loop=view.in_loop)
        # Earlier workers have shown how long the setup takes, so the timeout of several hours is not needed.
        if setting_s == "auto" and resume_ms is not None:
            limit_ms = max(resume_ms, timeout_ms(setting_s, self._history, group_timeout_ms=group_timeout_ms))

        if self.is_watched and not self.is_stopped:
            # The code locations that normal steps visit are known only after the first steps.
            usual_places = None
            if self.steps >= timeout.SETTLED_STEPS:
                usual_places = self.worker.reported.step_call_sites
            self.stall.update(
                self._pid,
                self._get_stack_reader(),
                quiet_ms=self.quiet.quiet_ms,
                phase=phase,
                usual_places=usual_places,
                long_timeout_ms=limit_ms,
                may_be_launching=view is not None and may_be_blocked_in_launch(phase, view.device),
                is_idle=setting_s == "auto" and self._may_stand_still,
            )
        elif self.state == "T" and self.steps >= timeout.SETTLED_STEPS:
            self.stall.record_standstill("deadlock", self.quiet.quiet_ms)

        is_before_hang = view is not None and self._awaited_step is not None and view.step <= self._awaited_step
        self.is_awaited = setting_s == "auto" and is_before_hang and not self.is_stopped
        if self.is_awaited:
            active_ms = self.stall.last_activity_ms if self.stall.activity is None else self.quiet.quiet_ms
            limit_ms = awaited_timeout_ms(limit_ms, active_ms)
        if is_before_hang and not self.is_stopped:
            resume_ms = None  # this resume may be slower than the start that has set the timeout
        if setting_s == "auto":
            self.timeout_ms = self._automatic_timeout_ms(limit_ms, resume_ms) + restore_ms
        else:
            self.timeout_ms = (resume_ms or limit_ms) + restore_ms

        self.ordinary_timeout_ms = self.timeout_ms
        kind = self.stall.standstill
        if terms is not None and kind is not None and not self.is_awaited and self._place not in terms.known_places:
            wait_ms, _ = early_wait(kind, self._history, recovery_ms=terms.recovery_ms, long_ms=limit_ms)
            self.timeout_ms = min(self.timeout_ms, self.stall.moved_ms + wait_ms)

    @property
    def _may_stand_still(self) -> bool:
        """Whether the worker could be at a standstill, as far as is known without inspecting its threads."""
        view = self.view
        if view is None or self.steps < timeout.SETTLED_STEPS or self._is_computing:
            return False
        has_busy_device = view.device is not None and view.device.state != "idle"
        return view.phase not in ("collective", "checkpoint_io") and not has_busy_device

    @property
    def _place(self) -> str:
        """The line of the program at which the worker is at a standstill, without the folder, which hosts may lack."""
        if self.stall.standstill is None:
            return ""
        if self.is_stopped:
            return STOPPED_PLACE
        frames = self.stall.frames
        return (program_frame(frames) or "".join(frames[-1:])).rpartition("/")[2][:100] or "an unknown line"

    @property
    def next_check_ms(self) -> int | None:
        """The time until an inspection is due or the timeout expires, or None if neither lies ahead."""
        deadlines_ms = (self.timeout_ms, self.stall.due_ms(is_idle=self._may_stand_still))
        return min((ms - self.quiet.quiet_ms for ms in deadlines_ms if ms > self.quiet.quiet_ms), default=None)

    @property
    def is_early(self) -> bool:
        """Whether the worker is overdue only by the timeout of an early restart."""
        return self.overdue and self.quiet.quiet_ms < self.ordinary_timeout_ms

    def _automatic_timeout_ms(self, long_ms: int, resume_ms: int | None) -> int:
        """Return the short timeout if there is evidence that the worker is stuck, and otherwise the long one."""
        if self.state == "t" or self.stall.activity is Activity.DEBUGGER:
            return max(long_ms, SETUP_TIMEOUT_MS)
        if self.stall.activity is Activity.CONNECTS and not self.is_stopped:
            return long_ms
        if resume_ms is not None:
            short_ms = resume_ms
        elif self.steps >= timeout.SETTLED_STEPS:
            short_ms = short_timeout_ms(self._history, is_awaited=self.is_awaited)
            device = self.view.device if self.view is not None else None
            is_device_stuck = device is not None and device.state != "idle" and device.quiet_ms >= short_ms
            if is_device_stuck or self.is_stopped:
                return short_ms
        else:
            return long_ms
        if self.stall.is_stuck:
            return min(long_ms, self.stall.last_activity_ms + short_ms)
        return long_ms

    def timeouts_in_force(self, setting_s: float | Literal["auto"], terms: EarlyRestartTerms | None) -> HangTimeouts:
        """Describe the timeouts that ``update_timeout`` chooses from."""
        if self.view is None or self.steps < (timeout.SETTLED_STEPS if setting_s == "auto" else 1):
            return single_timeout(self.timeout_ms, "start")
        if setting_s != "auto":
            return single_timeout(timeout_ms(setting_s, self._history), "policy")
        return automatic_timeouts(
            self._history,
            group_timeout_ms=self.view.group_timeout_ms,
            is_awaited=self.is_awaited,
            recovery_ms=None if terms is None else terms.recovery_ms,
        )

    @property
    def activity(self) -> Activity | None:
        """The sign of activity that keeps this stalled worker from counting as hung, if any."""
        if self.overdue or not self.is_watched or self.is_stopped:
            return None
        return self.stall.activity or self.stall.last_activity

    @property
    def waits_for_ranks(self) -> bool:
        """Whether the worker, or its device, is known to wait for other ranks."""
        if self.view is None or self.is_stopped:
            return False
        device = self.view.device
        is_device_waiting = device is not None and device.state == "waits"
        return is_device_waiting or self.view.phase == "collective" or self.stall.waits_for_ranks

    @property
    def is_resuming(self) -> bool:
        """Whether the worker restores a state and has not completed a new step yet."""
        return self._restores and self._first_step_view is None

    @property
    def steps(self) -> int:
        """Number of steps seen in this generation."""
        if self._first_step_view is None or self.view is None:
            return 0
        min_steps = 1
        if self.worker.reported.step_call_sites:  # Many steps may have passed before the first poll.
            min_steps = timeout.SETTLED_STEPS
        return max(min_steps, self.view.step - self._first_step_view.step + 1)

    @property
    def is_watched(self) -> bool:
        """Whether a lack of progress would count as a hang."""
        if self.has_exited or self.is_exempt or self.in_exit_handlers:
            return False
        return self.is_stopped or (self.view is not None and self.view.is_recording and not self.read_error)

    @property
    def in_exit_handlers(self) -> bool:
        """Whether the program has finished, but its threads or exit handlers are still running.

        These may be uploading files, so they get the same timeout as the setup.
        """
        is_within_timeout = not self.is_stopped and self.quiet.quiet_ms < SETUP_TIMEOUT_MS
        return self.view is not None and self.view.in_exit_handlers and is_within_timeout

    @property
    def is_stopped(self) -> bool:
        """Whether the process is stopped (SIGSTOP). This is known even without a usable page."""
        return self.state in ("T", "t")

    @property
    def overdue(self) -> bool:
        """Whether the worker has made no progress for longer than its timeout."""
        return self.is_watched and self.quiet.quiet_ms >= self.timeout_ms

    @property
    def pace(self) -> RankTiming | None:
        """The timed steps and their times. None before the first step, or without a usable progress page."""
        latest = self.view
        if self._first_step_view is None or latest is None or not latest.is_recording:
            return None
        if latest.device_times:  # Prefer the timings from device events.
            return _pace_from_device(self.worker.identity.rank, latest)
        return _pace_from_host(self.worker.identity.rank, latest)

    def observation(self, at_ms: int, stack: tuple[str, ...]) -> WorkerObservation:
        """Build this worker's entry in the node's hang report."""
        identity = self.worker.identity
        view = self.view
        if view is None or self.read_error:
            read_error = self.read_error
        elif view.is_recording:
            read_error = ""
        else:
            read_error = EMPTY_PAGE_REASON

        phase_ms = 0
        if view is not None and view.phase_ns:
            phase_ms = max(0, at_ms - view.phase_ns // 1_000_000)
        groups: tuple[GroupObservation, ...] = ()
        device = None
        if view is not None and not read_error:
            groups = _group_observations(view)
            device = view.device
        if device is not None and self.activity is Activity.CONNECTS:  # no kernel has been launched yet
            device = replace(device, state="idle")

        return WorkerObservation(
            rank=identity.rank,
            local_rank=identity.local_rank,
            pid=self._pid,
            step=view.step if view is not None else 0,
            phase=view.phase if view is not None else "start",
            phase_ms=phase_ms,
            quiet_ms=self.quiet.quiet_ms,
            state=self.state,
            groups=groups,
            stack=truncate_stack(stack, MAX_STACK_LINES),
            blind=read_error[:200],
            timeout_ms=self.timeout_ms,
            on_way_back=self.is_resuming,
            device=device,
            activity="" if self.activity is None else self.activity.value,
            source=view.groups_source if view is not None else "counted",
            restored_batch=self.worker.reported.restored_pass.batch,
            pass_length=self.worker.reported.restored_pass.length,
            standstill=self.stall.standstill or "",
            place=self._place,
            is_early=self.is_early,
        )

    def await_groups(self, since_ns: int, deadline_s: float) -> None:
        """Wait until the worker has read its flight recorder, which it does after it has answered ``read_stack``."""
        while self._has_answered and self.view is not None and self.view.groups_source != "counted":
            self._update_progress(time.monotonic_ns() // 1_000_000)
            if self.view.table_read_ns >= since_ns or time.monotonic() >= deadline_s:
                return
            time.sleep(_RECORDER_POLL_S)

    def read_stack(self, timeout_s: float) -> tuple[str, ...]:
        """Return the stack of the main thread, or an empty tuple if it cannot be read in this time."""
        reader = self._get_stack_reader()
        self._has_answered = False
        if reader is None or self.has_exited or timeout_s <= 0:
            return ()
        timeout_s = min(timeout_s, MAX_WAIT_S)
        if (stacks := reader.inspect(timeout_s)) is not None:
            self._has_answered = True
            if self.overdue and self.stall.standstill is not None and self.stall.loader_pids:
                return stacks.main.frames + reader.force_loader_stack(self.stall.loader_pids[0], timeout_s)
            return stacks.main.frames
        # A forced stack dump can crash the worker. That is acceptable for an overdue worker that is not waiting for
        # other ranks, because it is about to be stopped anyway.
        if self.overdue and not self.waits_for_ranks:
            return reader.force_main_stack(timeout_s)
        return self.stall.frames

    def _get_stack_reader(self) -> StackReader | None:
        channel = self.worker.reported.stack_dump_target
        if self._stack_reader is None and channel is not None:
            self._stack_reader = StackReader(self._pid, *channel)
        return self._stack_reader


def _pace_from_device(rank: int, view: PageView) -> RankTiming:
    """Compute a rank's step times from the events that were recorded on its device."""
    measured_steps, *durations_ns = view.device_times
    waiting_us, kernels_us, *phases_us = (ns // 1000 for ns in durations_ns)
    num_phases = len(WORK_PHASES)
    stream_us = tuple(phases_us[:num_phases])
    host_us = tuple(phases_us[num_phases : 2 * num_phases])
    held_us = tuple(phases_us[2 * num_phases :])
    input_us = stream_us[WORK_PHASES.index("loader")]
    return RankTiming(
        rank=rank,
        steps=measured_steps - 1,
        busy_us=sum(stream_us) - input_us,
        input_us=input_us,
        waiting_us=waiting_us,
        device=DeviceTiming(kernels_us=kernels_us, stream_us=stream_us, host_us=host_us, held_us=held_us),
        partners=view.partners,
    )


def _pace_from_host(rank: int, view: PageView) -> RankTiming:
    """Compute a rank's step times from the host's clock."""
    busy_ns = view.timed_ns - view.collective_ns - view.loader_ns - view.io_ns
    return RankTiming(
        rank=rank,
        steps=view.timed_steps,
        busy_us=max(0, busy_ns) // 1000,
        input_us=view.loader_ns // 1000,
        waiting_us=view.collective_ns // 1000,
        device=None,
        partners=view.partners,
    )


def _group_observations(view: PageView) -> tuple[GroupObservation, ...]:
    """Return the worker's process groups, with the gradient reductions of earlier steps marked as complete.

    The end of a DDP gradient reduction is not recorded. During a backward pass on the CPU, however, the reductions of
    earlier steps are certainly complete, so the worker cannot be waiting for them.
    """
    groups = []
    for group in view.groups:
        is_from_earlier_step = bool(group.recent) and group.recent[-1].step < view.step
        is_complete = view.phase == "backward" and group.started is None and is_from_earlier_step
        if is_complete:
            groups.append(replace(group, left=group.entered))
        else:
            groups.append(group)
    return tuple(groups)
