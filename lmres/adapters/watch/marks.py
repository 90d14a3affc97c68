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
from lmres.adapters.watch.device_pace import DevicePacer
from lmres.adapters.watch.groups import WatchedGroup
from lmres.adapters.watch.places import PlaceFinder
from lmres.adapters.watch.timeline import DeviceTimeline
from lmres.link import page as layout
from lmres.link.page import COUNTERS, COUNTERS_AT, EVENT_AT, EVENT_PHASE, GROUP_AT, GROUP_BYTES, NOTE, OP
from lmres.scout.hangs.report import PHASES

START, USER, FORWARD, BACKWARD, OPTIMIZER, COLLECTIVE, LOADER, CHECKPOINT_IO, END = range(9)
assert PHASES == ("start", "user", "forward", "backward", "optimizer", "collective", "loader", "checkpoint_io", "end")
_R = TypeVar("_R")
_NOT_TIMED = 0
_BLOCKED_NS = 1_000_000
"""A collective that takes the host this long has blocked it. Shorter ones get no event beside their span."""
_LEARNING = (FORWARD, BACKWARD, OPTIMIZER)

_OURS = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))) + os.sep  # noqa: PTH100, PTH120


class WorkerWatch:
    """Record the progress of one worker. Every hook checks ``on`` first."""

    def __init__(self, session: WorkerSession, torch_folder: str, on_off: Callable[[str], object]) -> None:
        self.on = False
        self.main = threading.main_thread().ident or -1
        self.codes = [START]
        """The phases entered and not yet left, innermost last. The first one stays when all others are left."""
        self.sync: tuple[WatchedGroup, int] | None = None
        """A synchronous operation that has just been entered. The next wait is for it."""
        self.reductions = 0
        """The number of collectives that were started in a backward."""
        self.device = DeviceTimeline(session.page, self.started)
        self.places = PlaceFinder(session.send)
        self._pacer = DevicePacer(session.page, self.device)
        self._page = session.page
        self._events = session.events
        self._on_off = on_off
        self._code_folders = (_OURS, torch_folder)
        self._timed = [_NOT_TIMED]
        self._times = [0] * len(PHASES)
        self._since = 0
        self._lock = threading.RLock()  # a signal handler of the program may interrupt and call this again
        self._table: list[WatchedGroup] = []
        self._last_entry = (0, 0)
        self._saves = 0

    def begin(self) -> None:
        self.progress()
        layout.ARMED.pack_into(self._page, layout.ARMED_AT, 1)
        self.on = True

    def returned(self) -> None:
        """Record that the main module has ended. The program's other threads and its exit handlers may still run."""
        if self.on:
            step = COUNTERS.unpack_from(self._page, COUNTERS_AT)[0]
            NOTE.pack_into(self._page, layout.RETURNED_AT, step + 1)

    def ending(self) -> None:
        """Record that all exit handlers have run, and only the interpreter's teardown is left."""
        if self.on:
            self.codes[0] = END
            self.progress()

    def detach(self) -> None:
        """Stop recording in a forked child."""
        self.on = False
        self._page = bytearray(layout.PAGE_BYTES)
        self._lock = threading.RLock()
        self.device.detach()

    def failed(self, error: BaseException) -> None:
        """Handle an exception in our recording: raise it if the program's code raised it, otherwise stop recording."""
        traceback = error.__traceback__
        while traceback is not None and traceback.tb_next is not None:
            traceback = traceback.tb_next
        if traceback is not None and not traceback.tb_frame.f_code.co_filename.startswith(self._code_folders):
            raise error

        if self.on:
            self.on = False
            with contextlib.suppress(Exception):
                layout.ARMED.pack_into(self._page, layout.ARMED_AT, 0)
            with contextlib.suppress(Exception):
                self._on_off(f"{type(error).__name__}: {error}")

    # -- phases -------------------------------------------------------------------------------------------------------

    def within(
        self, code: int, function: Callable[..., _R], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> _R:
        """Call ``function`` as a phase of the main thread. In a backward, the time from its last collective to its end
        counts as waiting for others."""
        depth = len(self.codes)
        backward_ns = time.monotonic_ns() if code == BACKWARD else 0
        try:
            self._enter(code)
            return function(*args, **kwargs)
        except RuntimeError as error:
            peer_errors.before_raise(error)
            raise
        finally:
            try:
                self._leave(depth, backward_ns)
            except BaseException:  # from the program's signal handler
                del self.codes[depth:], self._timed[depth:]
                raise

    def waiting(self, function: Callable[..., _R], args: Sequence[object]) -> _R:
        """Call ``function``, which waits for other ranks. On a GPU, a thread of the backward waits in place of the main
        thread."""
        is_in_backward = self.codes[-1] == BACKWARD and torch._C._current_graph_task_id() != -1
        if self.on and (is_in_backward or threading.get_ident() == self.main):
            return self.within(COLLECTIVE, function, args, {})
        return function(*args)

    def progress(self) -> None:
        """Record progress within the present phase."""
        try:
            now_ns = time.monotonic_ns()
            EVENT_PHASE.pack_into(self._page, EVENT_AT, next(self._events), now_ns, self.codes[-1], now_ns)
        except Exception as error:
            self.failed(error)

    def _enter(self, code: int) -> None:
        try:
            now_ns = time.monotonic_ns()
            timed_phase = self._timed[-1]
            if timed_phase:
                self._spend(timed_phase, now_ns - self._since)
            self._since = now_ns

            if self.codes[0] != USER and code in _LEARNING:
                self.codes[0] = USER
                NOTE.pack_into(self._page, layout.IN_LOOP_AT, 1)
            self.codes.append(code)
            self._timed.append(code if code >= COLLECTIVE else timed_phase)
            EVENT_PHASE.pack_into(self._page, EVENT_AT, next(self._events), now_ns, code, now_ns)
            if self.device.on and not timed_phase and code != COLLECTIVE:
                self._pacer.mark(code)
        except Exception as error:
            self.failed(error)

    def _leave(self, depth: int, backward_ns: int) -> None:
        """Return to the phases below ``depth``. ``backward_ns``: when the backward that ends here began."""
        try:
            now_ns = time.monotonic_ns()
            timed_phase = self._timed[-1]
            if timed_phase:
                self._spend(timed_phase, now_ns - self._since)
            elif backward_ns and self._last_entry[0] > backward_ns:
                entered_ns, total_at_entry_ns = self._last_entry
                already_counted_ns = self._times[COLLECTIVE] - total_at_entry_ns
                self._spend(COLLECTIVE, max(0, now_ns - entered_ns - already_counted_ns))
            waited_ns = now_ns - self._since
            self._since = now_ns

            del self.codes[depth:], self._timed[depth:]
            EVENT_PHASE.pack_into(self._page, EVENT_AT, next(self._events), now_ns, self.codes[-1], now_ns)
            if self.device.on and not self._timed[-1]:
                if timed_phase != COLLECTIVE:
                    self._pacer.mark(self.codes[-1])
                elif waited_ns >= _BLOCKED_NS:
                    self._pacer.mark(self.codes[-1], waited_ns)
        except Exception as error:
            self.failed(error)

    def _spend(self, timed: int, spent_ns: int) -> None:
        times = self._times
        times[timed] += spent_ns
        layout.TIMES.pack_into(self._page, layout.TIMES_AT, times[COLLECTIVE], times[LOADER], times[CHECKPOINT_IO])

    @contextlib.contextmanager
    def accessing_files(self, *, saves: bool) -> Iterator[None]:
        """Record a phase of the main thread. A save is counted in any thread."""
        depth = len(self.codes)
        counts_as_save = saves and self.on
        is_phase = self.on and self.codes[-1] != CHECKPOINT_IO and threading.get_ident() == self.main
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
            self._saves += change
            if change < 0:
                NOTE.pack_into(self._page, layout.SAVED_AT, time.monotonic_ns())
            NOTE.pack_into(self._page, layout.SAVES_AT, self._saves)

    # -- collectives --------------------------------------------------------------------------------------------------

    def entered(self, group: WatchedGroup, op: bytes, shape: bytes, *, counts: bool) -> int:
        """Record that an operation begins, in any thread. Return its number, or 0 if it is not counted."""
        with self._lock:
            if group.row < 0:
                self._assign_row(group)
            now_ns = time.monotonic_ns()
            seq = 0
            if counts:
                seq = group.entered + 1
                group.entered = seq
            index = group.written + 1
            group.written = index
            group.used = now_ns

            row_offset = GROUP_AT + group.row * GROUP_BYTES
            page = self._page
            step = COUNTERS.unpack_from(page, COUNTERS_AT)[0]
            entry_offset = row_offset + layout.RING_AT + (index - 1) % layout.RING * OP.size
            OP.pack_into(page, entry_offset, index, seq, step, op, shape, index)
            layout.GROUP.pack_into(page, row_offset, index, group.entered, group.left)

            if counts:
                self._last_entry = (now_ns, self._times[COLLECTIVE])
            if BACKWARD in self.codes:
                self.reductions += 1
            if self.codes[-1] == BACKWARD:
                layout.EVENT.pack_into(page, EVENT_AT, next(self._events), now_ns)
            return seq

    def over(self, group: WatchedGroup, number: int) -> None:
        """Record that an operation has completed."""
        try:
            with self._lock:
                group.left = max(group.left, number)
                if group.row >= 0:
                    row_offset = GROUP_AT + group.row * GROUP_BYTES
                    layout.GROUP.pack_into(self._page, row_offset, group.written, group.entered, group.left)
        except Exception as error:
            self.failed(error)

    def started(self, group: WatchedGroup, number: int) -> None:
        """Record that the device has started the operations up to this one."""
        with self._lock:
            group.started = max(group.started, number)
            if group.row >= 0:
                NOTE.pack_into(self._page, GROUP_AT + group.row * GROUP_BYTES + layout.STARTED_AT, group.started + 1)

    def _assign_row(self, group: WatchedGroup) -> None:
        """Give the group a row in the table: a free one, or that of the group that was unused for longest."""
        if len(self._table) < layout.MAX_GROUPS:
            group.row = len(self._table)
            self._table.append(group)
        else:
            oldest = min(self._table, key=lambda candidate: candidate.used)
            group.row = oldest.row
            oldest.row = -1
            self._table[group.row] = group
        group.written = 0

        row_offset = GROUP_AT + group.row * GROUP_BYTES
        page = self._page
        page[row_offset : row_offset + GROUP_BYTES] = bytes(GROUP_BYTES)
        layout.GROUP.pack_into(page, row_offset, 0, group.entered, group.left)
        NOTE.pack_into(page, row_offset + layout.STARTED_AT, group.started + 1)
        layout.GROUP_TEXTS.pack_into(page, row_offset + layout.GROUP_TEXTS_AT, group.name, group.ranks)
        layout.GROUPS.pack_into(page, layout.GROUPS_AT, len(self._table))
