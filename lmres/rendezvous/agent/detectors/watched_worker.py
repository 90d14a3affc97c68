"""One worker as the watch sees it: its state, its progress, and how long it has made none."""

from typing import Literal

from lmres.gemini.protocol.limits import round_limit_s
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import read_process
from lmres.rendezvous.workers.progress import PageView
from lmres.rendezvous.workers.stacks import MAX_WAIT_S, read_stacks, sleep_left_ms
from lmres.scout.hangs import report, timeout
from lmres.scout.hangs.places import is_usual
from lmres.scout.hangs.report import MAX_STACK_LINES, NOT_ARMED, WORK_PHASES, DevicePace, RankPace, WorkerObservation
from lmres.scout.hangs.timeout import SET_UP_MS, History, Quiet, resume_timeout_ms, teaches, timeout_ms
from lmres.system.stacks import innermost

FIRST_WORD_MS = 60_000
_BY_PLACE = ("user", "forward")  # the phases in which the limit depends on the place
_SURE_STATES = frozenset("TtZX")
"""Process states that count at once. Other states change quickly, so they count only when seen twice in a row."""


class WatchedWorker:
    """What the watch knows about one worker."""

    def __init__(
        self, worker: WorkerProcess, at_ms: int, history: History, *, restores: bool, is_replica: bool = False
    ) -> None:
        """``history`` learns from the worker's pauses. ``restores``: the worker begins with a captured state, or with
        that of another replica. The set-up of a replica holds up no other, but may wait for one without a sign."""
        self.worker = worker
        self._history = history
        self._restores, self._is_replica = restores, is_replica
        self._begin(at_ms)

    def _begin(self, at_ms: int) -> None:
        """Start to watch the process that trains now. Below a wrapper, a helper may have come before it."""
        self._pid = self.worker.training_pid
        self.began_ms = at_ms
        self.quiet = Quiet()
        self.view: PageView | None = None
        self.problem = ""
        self.state = ""
        self.ended = False
        self.excused = False
        self.timeout_ms = 0
        self.next_word_ms = FIRST_WORD_MS
        """How long its set-up may be quiet before the log says where it is."""
        self._raw_state = ""
        self._first: PageView | None = None
        self._was_stopped = False
        """Whether the worker was stopped (SIGSTOP) during the current pause."""
        self._at_usual: list[bool] = []  # what each look at its stack has found in the current pause

    def look(self, at_ms: int, *, excused: bool) -> None:
        """Read the worker's page and state, and learn from a pause that has just ended.

        ``excused``: the worker has failed or is being stopped, so it is not watched.
        """
        worker = self.worker
        if worker.training_pid != self._pid:
            self._begin(at_ms)
        attached = worker.attached
        self.ended = self.ended or worker.exit_status() is not None or (attached is not None and attached.has_ended)
        self.excused = excused
        process = read_process(self._pid)
        raw = "Z" if self.ended else process.state if process is not None else ""
        if raw in _SURE_STATES or raw == self._raw_state:
            self.state = raw
        elif not self.state or self.state in _SURE_STATES:
            self.state = "S"
        self._raw_state = raw
        view = worker.progress.look(self._pid)
        if view is None:
            self.problem = worker.progress.blind or "its page can not be read"
            if self.is_stopped:
                self.quiet.saw(-1, at_ms, at_ms)
            return
        self.problem = ""
        moved = self.view is None or _count(view) != _count(self.view)
        self._learn(self.quiet.saw(_count(view), view.event_ns // 1_000_000, at_ms))
        self.view, self._at_usual = view, [] if moved else self._at_usual
        self._was_stopped = self.is_stopped or (self._was_stopped and not moved)
        if self._first is None and view.first_ns:
            self._first = view
            self._history.has_stepped = True

    def postpone_word(self) -> None:
        """Note that the log has said where the set-up waits."""
        self.next_word_ms *= 4

    def learn_from_alarm(self) -> None:
        """Learn from the current pause if it has raised an alarm."""
        if self.overdue:
            self._learn(self.quiet.quiet_ms, is_alarm=True)

    def _learn(self, pause_ms: int, *, is_alarm: bool = False) -> None:
        view = self.view
        if view is None:
            return
        if self._first is not None:
            if teaches(view.phase, stopped=self._was_stopped):
                # A device or a backward may wait for the evaluation of another rank, and the second step may compile.
                device = view.device or report.DeviceObservation(state="idle")
                is_own = view.phase in _BY_PLACE and all(self._at_usual) and 2 * device.stall_ms < pause_ms
                usual_ms = pause_ms if is_own else device.quiet_ms if device.state == "works" or is_alarm else 0
                self._history.note(pause_ms, usual_ms if self.steps >= timeout.SETTLED_STEPS - 1 else 0)
        elif not self._was_stopped:
            self._history.note_start(pause_ms, phase=view.phase, in_loop=view.in_loop)

    def set_timeout(self, setting_s: float | Literal["auto"]) -> None:
        """Set ``timeout_ms`` for what the worker is doing now."""
        view, history, short_ms = self.view, self._history, None
        if view is not None and self.is_resuming and not self.is_stopped and (view.in_loop or not self._is_replica):
            short_ms = resume_timeout_ms(setting_s, history, phase=view.phase, in_loop=view.in_loop)
        self.timeout_ms = short_ms or timeout_ms(
            setting_s,
            history,
            phase=view.phase if view is not None else "start",
            steps=self.steps,
            stopped=self.is_stopped,
            first_batch=view is not None and view.first_batch,
        )
        if self.is_resuming and not self.is_stopped:  # copying the state into the program shows no progress
            self.timeout_ms += round(1000 * round_limit_s(self.worker.reported.restore_bytes))
        stuck_ms, is_settled = timeout.auto_ms(history.usual_ms), self.steps >= timeout.SETTLED_STEPS
        if setting_s == "auto" and is_settled and view is not None and self._is_stuck(view, stuck_ms):
            self.timeout_ms = stuck_ms

    def _is_stuck(self, view: PageView, limit_ms: int) -> bool:
        """Return whether its device has stood still for this limit, or it has stayed at a usual place. The stack is
        read twice in a pause: as soon as the pause could raise the limit, and when it has reached it."""
        device, usual = view.device, self.worker.reported.usual_places
        if device is not None and device.state != "idle" and device.quiet_ms >= limit_ms:
            return True
        if not usual or not self.watched or view.phase not in _BY_PLACE:
            return False
        due_ms = limit_ms if self._at_usual else max(timeout.FIRST_LOOK_MS, self._history.usual_ms)
        if self._at_usual in ([], [True]) and self.quiet.quiet_ms >= due_ms:
            # A sleep that outlasts the long limit ends as a hang wherever it is.
            self._at_usual.append(sleep_left_ms(self._pid) > self.timeout_ms or is_usual(self.stack(MAX_WAIT_S), usual))
        return self._at_usual == [True, True]

    @property
    def is_resuming(self) -> bool:
        """Whether the worker restores a state and has not completed a new step yet."""
        return self._restores and self._first is None

    @property
    def steps(self) -> int:
        """Number of steps seen in this generation."""
        if self._first is None or self.view is None:
            return 0
        least = timeout.SETTLED_STEPS if self.worker.reported.usual_places else 1  # many may precede the first look
        return max(least, self.view.step - self._first.step + 1)

    @property
    def watched(self) -> bool:
        """Whether a lack of progress would count as a hang."""
        if self.ended or self.excused or self.in_exit_handlers:
            return False
        return self.is_stopped or (self.view is not None and self.view.armed and not self.problem)

    @property
    def in_exit_handlers(self) -> bool:
        """Whether the program has ended, and its threads or exit handlers still run. They may upload files, so they
        get as much time as a set-up."""
        has_time = not self.is_stopped and self.quiet.quiet_ms < SET_UP_MS
        return self.view is not None and self.view.in_exit_handlers and has_time

    @property
    def is_stopped(self) -> bool:
        """Whether the process is stopped (SIGSTOP). This is known even without a usable page."""
        return self.state in ("T", "t")

    @property
    def overdue(self) -> bool:
        """Whether the worker has made no progress for longer than its timeout."""
        return self.watched and self.quiet.quiet_ms >= self.timeout_ms

    @property
    def pace(self) -> RankPace | None:
        """Steps and times since the first step; None before it or without a usable page."""
        first, now = self._first, self.view
        if first is None or now is None or not now.armed:
            return None
        if now.device_pace:  # events on the device have measured it
            waiting, kernels, *phases = (ns // 1000 for ns in now.device_pace[1:])
            count = len(WORK_PHASES)
            stream, host, held = (tuple(phases[at : at + count]) for at in range(0, len(phases), count))
            data = stream[WORK_PHASES.index("loader")]
            steps, busy = now.device_pace[0] - 1, sum(stream) - data
            device = DevicePace(kernels_us=kernels, stream_us=stream, host_us=host, held_us=held)
        else:
            waiting, data = now.collective_ns - first.collective_ns, now.loader_ns - first.loader_ns
            busy = now.event_ns - first.event_ns - waiting - data - (now.io_ns - first.io_ns)
            busy, data, waiting = (max(0, ns) // 1000 for ns in (busy, data, waiting))
            steps, device = now.step - first.step, None
        return RankPace(
            rank=self.worker.place.rank,
            steps=steps,
            busy_us=busy,
            input_us=data,
            waiting_us=waiting,
            device=device,
            partners=now.partners,
        )

    def observation(self, at_ms: int, stack: tuple[str, ...]) -> WorkerObservation:
        """Return this worker's part of the node's report."""
        place, view = self.worker.place, self.view
        blind = self.problem if view is None or self.problem else "" if view.armed else NOT_ARMED
        return WorkerObservation(
            rank=place.rank,
            local_rank=place.local_rank,
            pid=self._pid,
            step=view.step if view is not None else 0,
            phase=view.phase if view is not None else "start",
            phase_ms=max(0, at_ms - view.phase_ns // 1_000_000) if view is not None and view.phase_ns else 0,
            quiet_ms=self.quiet.quiet_ms,
            state=self.state,
            groups=view.groups if view is not None and not blind else (),
            stack=innermost(stack, MAX_STACK_LINES),
            blind=blind[:200],
            timeout_ms=self.timeout_ms,
            on_way_back=self.is_resuming,
            device=view.device if view is not None and not blind else None,
        )

    def stack(self, timeout_s: float) -> tuple[str, ...]:
        """Return the stack of the process that trains; empty if it can not write it in this time."""
        channel = self.worker.reported.stacks
        return read_stacks(self._pid, *channel, timeout_s) if channel and not self.ended and timeout_s > 0 else ()


def _count(view: PageView) -> int:
    """Return a number that grows with every entry on the page. Steps outside the main thread add no event."""
    return view.event_count + view.step
