"""Write a worker's current phase, waiting times and collectives to its progress page.

Invariants:

1. An update takes about a microsecond. It is a few stores to shared memory, without a system call or a message. On a
   GPU, a phase change also records a CUDA event (see ``device_timing``).
2. Only the main thread has phases. Activity in other threads does not count as progress, except in the autograd threads
   of a backward pass, for which the main thread waits.
3. Phases nest. Time is attributed to the innermost collective, loader or checkpoint I/O phase, including the time of
   any other phase nested in it.
4. If recording fails, it stops and reports the failure once, without raising. An exception from the program's signal
   handler that happens to run here is propagated to the program.
5. Waits for other ranks are phases only while ``is_detailed`` is set (see ``sampling``).

A forked child records nothing, and replaces the page with private memory.
"""

import contextlib
import operator
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import torch

from lmres.adapters.detectors.watch.device_timing import DevicePhaseTimer
from lmres.adapters.detectors.watch.groups import MessageCounts, WatchedGroup, write_header, write_op
from lmres.adapters.detectors.watch.timeline import DeviceTimeline
from lmres.adapters.runtime import peer_errors
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.step_hooks import (
    BACKWARD,
    CHECKPOINT_IO,
    COLLECTIVE,
    END,
    FORWARD,
    LOADER,
    OPTIMIZER,
    START,
    USER,
)
from lmres.link import page as layout
from lmres.link.messages import ProtectionStatus
from lmres.link.page import (
    COUNTERS,
    COUNTERS_OFFSET,
    EVENT_OFFSET,
    EVENT_PHASE,
    GROUP_BYTES,
    GROUP_TABLE_OFFSET,
    WORD,
)
from lmres.scout.hangs.report import PHASES

_R = TypeVar("_R")
_NOT_TIMED = 0
_BLOCKED_NS = 1_000_000
"""Minimum duration of a collective call that counts as blocking the host. Shorter calls get no extra event."""
_TRAINING_PHASES = (FORWARD, BACKWARD, OPTIMIZER)
sequence_number = operator.methodcaller("_get_sequence_number_for_group")
"""Returns the number of operations that a backend has launched."""

_PACKAGE_FOLDER = f"{Path(__file__).parents[3]}/"


class WorkerWatch:
    """Records the progress of one worker on its progress page. Every hook checks ``enabled`` first.

    Args:
        session: The worker's connection to its agent, which provides the progress page.
        torch_folder: The directory of the torch package, used to tell torch's exceptions from the program's.
        on_disabled: Called with the reason if recording stops after an error.
    """

    def __init__(self, session: WorkerSession, torch_folder: str, on_disabled: Callable[[str], object]) -> None:
        self.enabled = False
        self.is_detailed = True
        """Whether each collective and each wait is recorded."""
        self.main_thread_id = threading.main_thread().ident or -1
        self.phase_stack = [START]
        """The active phases, innermost last. The first entry is the base phase, and is never popped."""
        self.pending_sync_op: tuple[WatchedGroup, int] | None = None
        """The group and sequence number of a synchronous operation just launched, which the next wait completes."""
        self.reductions = 0
        """The number of collectives that were launched during backward passes."""
        self.reducing_backends: list[object] = []
        """The backends that count ``reductions`` while collectives are not recorded."""
        self.transfers: Counter[int] = Counter()
        """The number of sends and receives, by the peer's global rank."""
        self.timeline = DeviceTimeline(session.page, self.record_op_started)
        self._device_timer = DevicePhaseTimer(session.page, self.timeline)
        self._page = session.page
        self._table_page = session.page
        self._send = session.send
        self._events = session.event_counter
        self._on_disabled = on_disabled
        self._code_folders = (_PACKAGE_FOLDER, torch_folder)
        self._timed_stack = [_NOT_TIMED]
        self.phase_times_ns = [0] * len(PHASES)
        """The total time in each of the phases ``COLLECTIVE``, ``LOADER`` and ``CHECKPOINT_IO``."""
        self._phase_start_ns = 0
        self._lock = threading.RLock()  # reentrant, because the program's signal handler may call a hook
        self._group_table: list[WatchedGroup] = []
        self._last_collective = (0, 0)
        self._active_saves = 0

    def start(self) -> None:
        self.record_progress()
        layout.RECORDING.pack_into(self._page, layout.RECORDING_OFFSET, 1)
        self.enabled = True

    def set_detailed(self, *, is_detailed: bool) -> None:
        """Note that the hooks for collectives and waits have been installed or removed."""
        self.is_detailed = is_detailed
        self.pending_sync_op = None
        if not is_detailed:
            self._device_timer.pause()

    def release_table(self) -> None:
        """Stop publishing the counts of collectives, because the flight recorder's counts take their place."""
        with self._lock:
            self._table_page = bytearray(layout.PAGE_BYTES)
            WORD.pack_into(self._page, layout.FROM_RECORDER_OFFSET, 1)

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

    def report_limit(self, reason: str) -> None:
        """Tell the agent why a slow or hung GPU cannot be named."""
        self._send(ProtectionStatus(False, "detection", ("GPU localization",), reason))

    def detach(self) -> None:
        """Stop recording in a forked child."""
        self.enabled = False
        self._page = bytearray(layout.PAGE_BYTES)
        self._table_page = self._page
        self._lock = threading.RLock()
        self.timeline.detach()

    def handle_error(self, error: BaseException) -> None:
        """Disable recording after an error in lmres or torch. Re-raise an error that came from the program's code."""
        traceback = error.__traceback__
        while traceback is not None and traceback.tb_next is not None:
            traceback = traceback.tb_next
        if traceback is not None and not traceback.tb_frame.f_code.co_filename.startswith(self._code_folders):
            raise error
        self.disable(error)

    def disable(self, error: BaseException) -> None:
        """Stop recording, and report the error once."""
        if self.enabled:
            self.enabled = False
            with contextlib.suppress(Exception):
                layout.RECORDING.pack_into(self._page, layout.RECORDING_OFFSET, 0)
            with contextlib.suppress(Exception):
                self._on_disabled(f"{type(error).__name__}: {error}")

    # -- phases -------------------------------------------------------------------------------------------------------

    def run_step_phase(
        self, phase: int, function: Callable[..., _R], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> _R:
        """Like ``run_in_phase``, but for any thread, and with a short path for the calls of an ordinary step.

        Args:
            phase: The phase, such as ``FORWARD``. A call inside the same phase is not recorded.
            function: The function to call.
            args: The positional arguments for ``function``.
            kwargs: The keyword arguments for ``function``.
        """
        stack = self.phase_stack
        if not self.enabled or stack[-1] == phase or threading.get_ident() != self.main_thread_id:
            return function(*args, **kwargs)
        if self.is_detailed or stack != [USER] or phase == COLLECTIVE:
            return self.run_in_phase(phase, function, args, kwargs)

        is_marked = self.timeline.enabled and phase != LOADER
        backends = self.reducing_backends if phase == BACKWARD else ()
        launched = sum(map(sequence_number, backends))
        now_ns = time.monotonic_ns()
        self._phase_start_ns = now_ns
        try:
            stack.append(phase)
            self._timed_stack.append(phase if phase == LOADER else _NOT_TIMED)
            EVENT_PHASE.pack_into(self._page, EVENT_OFFSET, next(self._events), now_ns, phase, now_ns)
            if is_marked and self.transfers and phase != OPTIMIZER:  # see ``RecorderReader._device_state``
                self.timeline.mark(time.clock_gettime_ns(time.CLOCK_REALTIME))
            return function(*args, **kwargs)
        except RuntimeError as error:
            peer_errors.withhold(error)
            raise
        finally:
            del stack[1:], self._timed_stack[1:]
            now_ns = time.monotonic_ns()
            EVENT_PHASE.pack_into(self._page, EVENT_OFFSET, next(self._events), now_ns, USER, now_ns)
            self.reductions += sum(map(sequence_number, backends)) - launched
            if is_marked:
                self.timeline.mark()
            elif phase == LOADER:
                self.phase_times_ns[LOADER] += now_ns - self._phase_start_ns

    def run_in_phase(
        self, phase: int, function: Callable[..., _R], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> _R:
        """Call a function, record the call as a phase of the main thread, and return its result.

        In a backward pass, the time from the last collective to the end counts as waiting for other ranks.

        Args:
            phase: The phase, such as ``FORWARD``.
            function: The function to call.
            args: The positional arguments for ``function``.
            kwargs: The keyword arguments for ``function``.
        """
        depth = len(self.phase_stack)
        backward_ns = time.monotonic_ns() if phase == BACKWARD else 0
        try:
            self._enter(phase)
            return function(*args, **kwargs)
        except RuntimeError as error:
            peer_errors.withhold(error)
            raise
        finally:
            try:
                self._leave(depth, backward_ns)
            except BaseException:  # from the program's signal handler
                del self.phase_stack[depth:], self._timed_stack[depth:]
                raise

    def run_as_wait(self, function: Callable[..., _R], args: Sequence[object]) -> _R:
        """Call a function that waits for other ranks, and record the call as a collective phase.

        Only calls from the main thread or from within its backward pass are recorded. On a GPU, an autograd thread
        waits on behalf of the main thread.
        """
        is_in_backward = self.phase_stack[-1] == BACKWARD and torch._C._current_graph_task_id() != -1
        if self.enabled and (is_in_backward or threading.get_ident() == self.main_thread_id):
            return self.run_in_phase(COLLECTIVE, function, args, {})
        return function(*args)

    def record_progress(self) -> None:
        """Record progress without changing the phase."""
        try:
            now_ns = time.monotonic_ns()
            EVENT_PHASE.pack_into(self._page, EVENT_OFFSET, next(self._events), now_ns, self.phase_stack[-1], now_ns)
        except Exception as error:
            self.handle_error(error)

    def _enter(self, phase: int) -> None:
        """Push a phase, and publish it on the progress page."""
        try:
            now_ns = time.monotonic_ns()
            timed_phase = self._timed_stack[-1]
            if timed_phase:
                self.phase_times_ns[timed_phase] += now_ns - self._phase_start_ns
            self._phase_start_ns = now_ns

            if self.phase_stack[0] != USER and phase in _TRAINING_PHASES:
                self.phase_stack[0] = USER
                WORD.pack_into(self._page, layout.IN_LOOP_OFFSET, 1)
            self.phase_stack.append(phase)
            self._timed_stack.append(phase if phase >= COLLECTIVE else timed_phase)
            EVENT_PHASE.pack_into(self._page, EVENT_OFFSET, next(self._events), now_ns, phase, now_ns)
            if self.is_detailed and self.timeline.enabled and not timed_phase and phase != COLLECTIVE:
                self._device_timer.mark(phase)
        except Exception as error:
            self.handle_error(error)

    def _leave(self, depth: int, backward_ns: int) -> None:
        """Pop phases, account for their time, and publish the enclosing phase.

        Args:
            depth: The length to which the phase stack is truncated.
            backward_ns: The start time of the backward pass that ends here, or 0 for any other phase.
        """
        try:
            now_ns = time.monotonic_ns()
            timed_phase = self._timed_stack[-1]
            if timed_phase:
                self.phase_times_ns[timed_phase] += now_ns - self._phase_start_ns
            elif backward_ns and self._last_collective[0] > backward_ns:
                entered_ns, total_at_entry_ns = self._last_collective
                already_counted_ns = self.phase_times_ns[COLLECTIVE] - total_at_entry_ns
                self.phase_times_ns[COLLECTIVE] += max(0, now_ns - entered_ns - already_counted_ns)
            waited_ns = now_ns - self._phase_start_ns
            self._phase_start_ns = now_ns

            del self.phase_stack[depth:], self._timed_stack[depth:]
            EVENT_PHASE.pack_into(self._page, EVENT_OFFSET, next(self._events), now_ns, self.phase_stack[-1], now_ns)
            if self.is_detailed and self.timeline.enabled and not self._timed_stack[-1]:
                if timed_phase != COLLECTIVE:
                    self._device_timer.mark(self.phase_stack[-1])
                elif waited_ns >= _BLOCKED_NS:
                    self._device_timer.mark(self.phase_stack[-1], waited_ns)
        except Exception as error:
            self.handle_error(error)

    @contextlib.contextmanager
    def checkpoint_io(self, *, saves: bool) -> Iterator[None]:
        """Record the block as a checkpoint I/O phase, if it runs in the main thread.

        Args:
            saves: Also count the block as an active save, in any thread.
        """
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
        """Add ``change`` to the published number of active saves, and publish the time when a save ends."""
        with self._lock:
            self._active_saves += change
            if change < 0:
                WORD.pack_into(self._page, layout.LAST_SAVE_TIME_OFFSET, time.monotonic_ns())
            WORD.pack_into(self._page, layout.ACTIVE_SAVES_OFFSET, self._active_saves)

    # -- collectives --------------------------------------------------------------------------------------------------

    def message_counts(self, rank: int) -> MessageCounts:
        """Return the numbers of operations that this rank has launched."""
        with self._lock:
            return MessageCounts.of(rank, self._group_table, self.transfers)

    def record_op_entered(self, group: WatchedGroup, op: bytes, shape: bytes, *, count: int) -> int:
        """Append an operation that the host is launching to its group's ring buffer. Thread-safe.

        Args:
            group: The operation's process group.
            op: The operator's name.
            shape: The dtype and shape of the operation's first tensor, as text.
            count: How many sequence numbers it takes: none for a send or receive, and several for a CUDA graph.

        Returns:
            The operation's sequence number in the group, or 0 if it is not counted.
        """
        with self._lock:
            if group.row < 0:
                self._assign_row(group)
            now_ns = time.monotonic_ns()
            seq = 0
            if count:
                seq = group.entered + count
                group.entered = seq
            group.last_used_ns = now_ns

            step = COUNTERS.unpack_from(self._page, COUNTERS_OFFSET)[0]
            write_op(self._table_page, group, seq, step, op, shape)

            if count:
                self._last_collective = (now_ns, self.phase_times_ns[COLLECTIVE])
            if BACKWARD in self.phase_stack:
                self.reductions += 1
            if self.phase_stack[-1] == BACKWARD:
                layout.EVENT.pack_into(self._page, EVENT_OFFSET, next(self._events), now_ns)
            return seq

    def record_op_completed(self, group: WatchedGroup, seq: int) -> None:
        """Record that the group's operation with the sequence number ``seq`` has completed."""
        try:
            with self._lock:
                group.completed = max(group.completed, seq)
                if group.row >= 0:
                    row_offset = GROUP_TABLE_OFFSET + group.row * GROUP_BYTES
                    layout.GROUP.pack_into(self._table_page, row_offset, group.written, group.entered, group.completed)
        except Exception as error:
            self.handle_error(error)

    def record_op_started(self, group: WatchedGroup, seq: int) -> None:
        """Record that the device has started the group's operations up to the sequence number ``seq``."""
        with self._lock:
            group.started = max(group.started, seq)
            if group.row >= 0:
                WORD.pack_into(
                    self._table_page,
                    GROUP_TABLE_OFFSET + group.row * GROUP_BYTES + layout.STARTED_OPS_OFFSET,
                    group.started + 1,
                )

    def _assign_row(self, group: WatchedGroup) -> None:
        """Give the group a row in the page's table. If the table is full, evict the least recently used group."""
        if len(self._group_table) < layout.MAX_GROUPS:
            group.row = len(self._group_table)
            self._group_table.append(group)
        else:
            oldest = min(self._group_table, key=lambda candidate: candidate.last_used_ns)
            group.row = oldest.row
            oldest.row = -1
            self._group_table[group.row] = group
        write_header(self._table_page, group)
        layout.GROUP_COUNT.pack_into(self._table_page, layout.GROUP_COUNT_OFFSET, len(self._group_table))
