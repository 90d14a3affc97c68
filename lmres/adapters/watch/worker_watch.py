"""Write a worker's progress to its page: the main thread's phase, the time spent waiting, and its collectives.

Rules:

1. A record is a few stores into shared memory: no system call, no message, about a microsecond. On a GPU, a
   change of phase also records an event (``device_pace``).
2. Only the main thread has phases. Activity of other threads is no progress, except that of a backward's threads, for
   which the main thread waits.
3. Phases nest. Time counts for the innermost phase that waits, loads input or accesses files, whatever is nested in it.
4. If recording fails, it stops and is reported once. It never raises an error of its own. An exception from the
   program's signal handler that happens to run here is passed on to the program.

After a fork the child records nothing, and its page is private memory.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TypeVar

import torch

from lmres.adapters.runtime import peer_errors
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.watch.call_site_profiler import CallSiteProfiler
from lmres.adapters.watch.device_timing import DevicePhaseTimer
from lmres.adapters.watch.groups import WatchedGroup
from lmres.adapters.watch.timeline import DeviceTimeline
from lmres.link import page as layout
from lmres.link.page import (
    COUNTERS,
    COUNTERS_OFFSET,
    EVENT_OFFSET,
    EVENT_PHASE,
    GROUP_BYTES,
    GROUP_TABLE_OFFSET,
    OP,
    WORD,
)
from lmres.scout.hangs.report import PHASES

START, USER, FORWARD, BACKWARD, OPTIMIZER, COLLECTIVE, LOADER, CHECKPOINT_IO, END = range(9)
assert PHASES == ("start", "user", "forward", "backward", "optimizer", "collective", "loader", "checkpoint_io", "end")
_R = TypeVar("_R")
_NOT_TIMED = 0
_BLOCKED_NS = 1_000_000
"""A collective that takes the host this long has blocked it. Shorter ones get no event beside their span."""
_TRAINING_PHASES = (FORWARD, BACKWARD, OPTIMIZER)

_PACKAGE_FOLDER = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))) + os.sep  # noqa: PTH100, PTH120


class WorkerWatch:
    """Record the progress of one worker. Every hook checks ``on`` first."""

    def __init__(self, session: WorkerSession, torch_folder: str, on_disabled: Callable[[str], object]) -> None:
        self.enabled = False
        self.main_thread_id = threading.main_thread().ident or -1
        self.phase_stack = [START]
        """The phases entered and not yet left, innermost last. The first one stays when all others are left."""
        self.pending_sync_op: tuple[WatchedGroup, int] | None = None
        """A synchronous operation that has just been entered. The next wait is for it."""
        self.reductions = 0
        """The number of collectives that were started in a backward."""
        self.timeline = DeviceTimeline(session.page, self.record_op_started)
        self.call_sites = CallSiteProfiler(session.send)
        self._device_timer = DevicePhaseTimer(session.page, self.timeline)
        self._page = session.page
        self._events = session.event_counter
        self._on_disabled = on_disabled
        self._code_folders = (_PACKAGE_FOLDER, torch_folder)
        self._timed_stack = [_NOT_TIMED]
        self._phase_times_ns = [0] * len(PHASES)
        self._phase_start_ns = 0
        self._lock = threading.RLock()  # a signal handler of the program may interrupt and call this again
        self._group_table: list[WatchedGroup] = []
        self._last_collective = (0, 0)
        self._active_saves = 0

    def start(self) -> None:
        self.record_progress()
        layout.RECORDING.pack_into(self._page, layout.RECORDING_OFFSET, 1)
        self.enabled = True

    def record_main_returned(self) -> None:
        """Record that the main module has ended. The program's other threads and its exit handlers may still run."""
        if self.enabled:
            step = COUNTERS.unpack_from(self._page, COUNTERS_OFFSET)[0]
            WORD.pack_into(self._page, layout.MAIN_RETURNED_OFFSET, step + 1)

    def record_teardown(self) -> None:
        """Record that all exit handlers have run, and only the interpreter's teardown is left."""
        if self.enabled:
            self.phase_stack[0] = END
            self.record_progress()

    def detach(self) -> None:
        """Stop recording in a forked child."""
        self.enabled = False
        self._page = bytearray(layout.PAGE_BYTES)
        self._lock = threading.RLock()
        self.timeline.detach()

    def handle_error(self, error: BaseException) -> None:
        """Handle an exception in our recording: raise it if the program's code raised it, otherwise stop recording."""
        traceback = error.__traceback__
        while traceback is not None and traceback.tb_next is not None:
            traceback = traceback.tb_next
        if traceback is not None and not traceback.tb_frame.f_code.co_filename.startswith(self._code_folders):
            raise error

        if self.enabled:
            self.enabled = False
            with contextlib.suppress(Exception):
                layout.RECORDING.pack_into(self._page, layout.RECORDING_OFFSET, 0)
            with contextlib.suppress(Exception):
                self._on_disabled(f"{type(error).__name__}: {error}")

    # -- phases -------------------------------------------------------------------------------------------------------

    def run_in_phase(
        self, phase: int, function: Callable[..., _R], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> _R:
        """Call ``function`` as a phase of the main thread. In a backward, the time from its last collective to its end
        counts as waiting for others."""
        depth = len(self.phase_stack)
        backward_ns = time.monotonic_ns() if phase == BACKWARD else 0
        try:
            self._enter(phase)
            return function(*args, **kwargs)
        except RuntimeError as error:
            peer_errors.delay_if_peer_lost(error)
            raise
        finally:
            try:
                self._leave(depth, backward_ns)
            except BaseException:  # from the program's signal handler
                del self.phase_stack[depth:], self._timed_stack[depth:]
                raise

    def run_as_wait(self, function: Callable[..., _R], args: Sequence[object]) -> _R:
        """Call ``function``, which waits for other ranks. On a GPU, a thread of the backward waits in place of the main
        thread."""
        is_in_backward = self.phase_stack[-1] == BACKWARD and torch._C._current_graph_task_id() != -1
        if self.enabled and (is_in_backward or threading.get_ident() == self.main_thread_id):
            return self.run_in_phase(COLLECTIVE, function, args, {})
        return function(*args)

    def record_progress(self) -> None:
        """Record progress within the present phase."""
        try:
            now_ns = time.monotonic_ns()
            EVENT_PHASE.pack_into(self._page, EVENT_OFFSET, next(self._events), now_ns, self.phase_stack[-1], now_ns)
        except Exception as error:
            self.handle_error(error)

    def _enter(self, phase: int) -> None:
        try:
            now_ns = time.monotonic_ns()
            timed_phase = self._timed_stack[-1]
            if timed_phase:
                self._add_time(timed_phase, now_ns - self._phase_start_ns)
            self._phase_start_ns = now_ns

            if self.phase_stack[0] != USER and phase in _TRAINING_PHASES:
                self.phase_stack[0] = USER
                WORD.pack_into(self._page, layout.IN_LOOP_OFFSET, 1)
            self.phase_stack.append(phase)
            self._timed_stack.append(phase if phase >= COLLECTIVE else timed_phase)
            EVENT_PHASE.pack_into(self._page, EVENT_OFFSET, next(self._events), now_ns, phase, now_ns)
            if self.timeline.enabled and not timed_phase and phase != COLLECTIVE:
                self._device_timer.mark(phase)
        except Exception as error:
            self.handle_error(error)

    def _leave(self, depth: int, backward_ns: int) -> None:
        """Return to the phases below ``depth``. ``backward_ns``: when the backward that ends here began."""
        try:
            now_ns = time.monotonic_ns()
            timed_phase = self._timed_stack[-1]
            if timed_phase:
                self._add_time(timed_phase, now_ns - self._phase_start_ns)
            elif backward_ns and self._last_collective[0] > backward_ns:
                entered_ns, total_at_entry_ns = self._last_collective
                already_counted_ns = self._phase_times_ns[COLLECTIVE] - total_at_entry_ns
                self._add_time(COLLECTIVE, max(0, now_ns - entered_ns - already_counted_ns))
            waited_ns = now_ns - self._phase_start_ns
            self._phase_start_ns = now_ns

            del self.phase_stack[depth:], self._timed_stack[depth:]
            EVENT_PHASE.pack_into(self._page, EVENT_OFFSET, next(self._events), now_ns, self.phase_stack[-1], now_ns)
            if self.timeline.enabled and not self._timed_stack[-1]:
                if timed_phase != COLLECTIVE:
                    self._device_timer.mark(self.phase_stack[-1])
                elif waited_ns >= _BLOCKED_NS:
                    self._device_timer.mark(self.phase_stack[-1], waited_ns)
        except Exception as error:
            self.handle_error(error)

    def _add_time(self, phase: int, spent_ns: int) -> None:
        times = self._phase_times_ns
        times[phase] += spent_ns
        layout.WAIT_TIMES.pack_into(
            self._page, layout.WAIT_TIMES_OFFSET, times[COLLECTIVE], times[LOADER], times[CHECKPOINT_IO]
        )

    @contextlib.contextmanager
    def checkpoint_io(self, *, saves: bool) -> Iterator[None]:
        """Record a phase of the main thread. A save is counted in any thread."""
        depth = len(self.phase_stack)
        counts_as_save = saves and self.enabled
        is_phase = (
            self.enabled and self.phase_stack[-1] != CHECKPOINT_IO and threading.get_ident() == self.main_thread_id
        )
        if counts_as_save:
            self._count_saves(1)
        try:
            if is_phase:
                self._enter(CHECKPOINT_IO)
            yield
        finally:
            if counts_as_save:
                self._count_saves(-1)
            if is_phase:
                self._leave(depth, 0)

    def _count_saves(self, change: int) -> None:
        with self._lock:
            self._active_saves += change
            if change < 0:
                WORD.pack_into(self._page, layout.LAST_SAVE_TIME_OFFSET, time.monotonic_ns())
            WORD.pack_into(self._page, layout.ACTIVE_SAVES_OFFSET, self._active_saves)

    # -- collectives --------------------------------------------------------------------------------------------------

    def record_op_entered(self, group: WatchedGroup, op: bytes, shape: bytes, *, is_counted: bool) -> int:
        """Record that an operation begins, in any thread. Return its number, or 0 if it is not counted."""
        with self._lock:
            if group.row < 0:
                self._assign_row(group)
            now_ns = time.monotonic_ns()
            seq = 0
            if is_counted:
                seq = group.entered + 1
                group.entered = seq
            index = group.written + 1
            group.written = index
            group.last_used_ns = now_ns

            row_offset = GROUP_TABLE_OFFSET + group.row * GROUP_BYTES
            page = self._page
            step = COUNTERS.unpack_from(page, COUNTERS_OFFSET)[0]
            entry_offset = row_offset + layout.RING_OFFSET + (index - 1) % layout.RING_CAPACITY * OP.size
            OP.pack_into(page, entry_offset, index, seq, step, op, shape, index)
            layout.GROUP.pack_into(page, row_offset, index, group.entered, group.completed)

            if is_counted:
                self._last_collective = (now_ns, self._phase_times_ns[COLLECTIVE])
            if BACKWARD in self.phase_stack:
                self.reductions += 1
            if self.phase_stack[-1] == BACKWARD:
                layout.EVENT.pack_into(page, EVENT_OFFSET, next(self._events), now_ns)
            return seq

    def record_op_completed(self, group: WatchedGroup, seq: int) -> None:
        """Record that an operation has completed."""
        try:
            with self._lock:
                group.completed = max(group.completed, seq)
                if group.row >= 0:
                    row_offset = GROUP_TABLE_OFFSET + group.row * GROUP_BYTES
                    layout.GROUP.pack_into(self._page, row_offset, group.written, group.entered, group.completed)
        except Exception as error:
            self.handle_error(error)

    def record_op_started(self, group: WatchedGroup, seq: int) -> None:
        """Record that the device has started the operations up to this one."""
        with self._lock:
            group.started = max(group.started, seq)
            if group.row >= 0:
                WORD.pack_into(
                    self._page,
                    GROUP_TABLE_OFFSET + group.row * GROUP_BYTES + layout.STARTED_OPS_OFFSET,
                    group.started + 1,
                )

    def _assign_row(self, group: WatchedGroup) -> None:
        """Give the group a row in the table: a free one, or that of the group that was unused for longest."""
        if len(self._group_table) < layout.MAX_GROUPS:
            group.row = len(self._group_table)
            self._group_table.append(group)
        else:
            oldest = min(self._group_table, key=lambda candidate: candidate.last_used_ns)
            group.row = oldest.row
            oldest.row = -1
            self._group_table[group.row] = group
        group.written = 0

        row_offset = GROUP_TABLE_OFFSET + group.row * GROUP_BYTES
        page = self._page
        page[row_offset : row_offset + GROUP_BYTES] = bytes(GROUP_BYTES)
        layout.GROUP.pack_into(page, row_offset, 0, group.entered, group.completed)
        WORD.pack_into(page, row_offset + layout.STARTED_OPS_OFFSET, group.started + 1)
        layout.GROUP_TEXTS.pack_into(page, row_offset + layout.GROUP_TEXTS_OFFSET, group.name, group.ranks)
        layout.GROUP_COUNT.pack_into(page, layout.GROUP_COUNT_OFFSET, len(self._group_table))
