"""Publish a worker's collectives from torch's flight recorder, in the steps in which lmres does not record them.

A background thread does what the hooks would have done, but only when the evidence is needed:

* While the main thread records no event, the thread checks whether it launches collectives, which is progress, and
  whether it waits for other ranks.
* With a GPU, it follows the recorder's counters, so that a long backward pass does not look like a stalled device.
* It dumps the recorder when the agent inspects the worker, and when the GPU has stalled for ``STALL_S``, because NCCL's
  watchdog may abort the process before any inspection.

The thread needs the GIL. Without it, the agent finds the table stale (see ``lmres.scout.hangs.recorded``).
"""

import atexit
import bisect
import math
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence

import torch

from lmres.adapters.detectors.watch import flight_recorder, terminate_handler
from lmres.adapters.detectors.watch.collectives import CollectiveRecorder, is_launching_at
from lmres.adapters.detectors.watch.flight_recorder import DEVICE, HOST, RecordedOp, unix_time_ns
from lmres.adapters.detectors.watch.groups import WatchedGroup, global_ranks, write_header, write_op
from lmres.adapters.detectors.watch.launch_marks import LaunchMarks
from lmres.adapters.detectors.watch.worker_watch import WorkerWatch, sequence_number
from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.link import page as layout
from lmres.scout.hangs.report import MAX_RECENT_OPS
from lmres.system.thread_frames import current_frames

POLL_S = 0.5
STALL_S = 5.0
READ_TIMEOUT_S = 2.0
MAX_STEP_ENDS = 64
_RECORDERS = {"cpu": HOST, "cuda": DEVICE}


class RecorderReader:
    """Keeps the progress page current from the flight recorders.

    Args:
        watch: The worker's watch.
        collectives: Knows how the program uses its process groups, and where it waits.
        session: Provides the progress page.

    Attributes:
        step_ends: The Unix time in nanoseconds at which each recent step ended, with the step's number.
        training_backends: The backends that only the training loop uses.
    """

    def __init__(self, watch: WorkerWatch, collectives: CollectiveRecorder, session: WorkerSession) -> None:
        self.step_ends: deque[tuple[int, int]] = deque(maxlen=MAX_STEP_ENDS)
        self.training_backends: list[object] = []
        self._watch = watch
        self._collectives = collectives
        self._session = session
        self._thread = threading.Thread(target=self._run, name="lmres-recorder", daemon=True)
        self._requested = threading.Event()
        self._answered = threading.Event()
        self._is_stopped = False
        self._marks = LaunchMarks()
        self._group_count = 0
        self._graph_recorded_ns = 0
        # Only the background thread uses these attributes.
        self._event_count = 0
        self._launches: int | None = None
        self._was_waiting = False
        self._device_counters: object = None
        self._host_counters: deque[object] = deque(maxlen=2)
        self._completed_events = -1
        self._newest_ended_ns: int | None = None
        self._device_moved_s = 0.0
        self._dumped_position: object = None
        self._next_dump_s = math.inf

    # -- the training thread ------------------------------------------------------------------------------------------

    def problem(self) -> str:
        """Return why the flight recorders cannot replace the counting of collectives, or an empty string."""
        groups = flight_recorder.process_groups()
        for name, device_type in list(self._collectives.uses):
            if name in groups:
                recorder = _RECORDERS[device_type]
                backend = flight_recorder.backends_of(groups[name]).get(device_type)
                if backend not in recorder.backends:
                    return f"torch's flight recorder does not follow the {backend} backend on {device_type}"
                if problem := recorder.problem():
                    return problem
        return ""

    def follow_groups(self) -> None:
        """Look up the backends that the program uses. Call it before the hooks for collectives are removed."""
        groups = flight_recorder.process_groups()
        self._mark_launches(groups)
        used = [
            (groups[name]._get_backend(torch.device(device_type)), use)
            for (name, device_type), use in list(self._collectives.uses.items())
            if name in groups
            and flight_recorder.backends_of(groups[name]).get(device_type) in (*HOST.backends, *DEVICE.backends)
        ]
        self.training_backends = [backend for backend, use in used if not use.is_in_background]
        self._watch.reducing_backends = [backend for backend, use in used if use.is_reducing]

    def follow_new_groups(self) -> None:
        """Mark the launches of the groups that the program has created since the last step."""
        if self._watch.timeline.enabled and flight_recorder.group_count() != self._group_count:
            self._mark_launches(flight_recorder.process_groups())

    def _mark_launches(self, groups: Mapping[str, torch.distributed.ProcessGroup]) -> None:
        """Have an event recorded before each launch in the NCCL groups that only the training loop uses."""
        timeline = self._watch.timeline
        if not timeline.enabled:
            return
        self._group_count = flight_recorder.group_count()
        shared = {name for (name, _), use in list(self._collectives.uses.items()) if use.is_in_background}
        marked = {
            name: group
            for name, group in groups.items()
            if name not in shared and flight_recorder.backends_of(group).get("cuda") in DEVICE.backends
        }
        self._marks.follow(marked, timeline.device)

    def release_groups(self, destroyed: object) -> None:
        """Drop the references to backends, because the program destroys a process group, or all if that is None."""
        self.training_backends = []
        self._watch.reducing_backends = []
        if destroyed is None or destroyed is torch.distributed.group.WORLD:
            self._marks.release()
        for name, group in flight_recorder.process_groups().items():
            if group is destroyed:
                self._marks.release(name)

    def start(self) -> None:
        """Take over the page's table of process groups."""
        self._thread.start()
        self._watch.release_table()
        cuda_graphs.after_recording.append(self._on_graph_recorded)
        atexit.register(self._stop)
        if self._collectives.uses and not torch.cuda.is_initialized():
            terminate_handler.install(self._read_now)

    def _on_graph_recorded(self, _: object) -> None:
        self._graph_recorded_ns = unix_time_ns()  # the entries from a recording never end

    def _stop(self) -> None:
        """Join the thread. A thread that is inside torch at interpreter exit aborts the process."""
        self._is_stopped = True
        self._marks.release()
        self._requested.set()
        if self._thread.is_alive():
            self._thread.join(READ_TIMEOUT_S)

    # -- any thread ---------------------------------------------------------------------------------------------------

    def request_read(self) -> None:
        """Make the background thread bring the table up to date."""
        self._requested.set()

    def is_connecting(self) -> bool:
        """Return the value of ``WorkerStacks.is_connecting``.

        A launch also blocks while a stalled GPU's queue is full, and a barrier waits inside its launch.
        """
        timeline = self._watch.timeline
        try:
            frame = current_frames().get(self._watch.main_thread_id)
            is_launching = frame is not None and is_launching_at(frame)
            del frame  # a reference would keep the program's locals alive
            if not (is_launching and torch.cuda.is_initialized()) or timeline.has_earlier_work:
                return False
            with timeline.querying() as may_query:
                operations = DEVICE.operations() if may_query else []
        except Exception as error:
            self._watch.disable(error)
            return False

        operations = [op for op in operations if op.created_ns > self._graph_recorded_ns]
        if not operations or operations[-1].has_ended:  # a communicator is created before its first entry
            return all(op.has_ended for op in operations)
        *earlier, newest = operations
        is_first = all((op.group, op.name) != (newest.group, newest.name) for op in earlier)
        return is_first and "barrier" not in newest.name and all(op.has_ended for op in earlier)

    def _read_now(self) -> None:
        if self._thread.is_alive():
            self._answered.clear()
            self._requested.set()
            self._answered.wait(READ_TIMEOUT_S)

    # -- the background thread ----------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while self._watch.enabled:
                is_requested = self._requested.wait(POLL_S)
                if is_requested:
                    self._requested.clear()
                if self._is_stopped:
                    return
                self._follow_host(is_requested=is_requested)
                is_stalled = self._watch.timeline.enabled and self._follow_device()
                if is_requested or is_stalled:
                    self._read(is_requested=is_requested)
                    self._answered.set()
        except Exception as error:
            self._watch.disable(error)

    def _read_event_count(self) -> int:
        return int(layout.EVENT.unpack_from(self._session.page, layout.EVENT_OFFSET)[0])

    def _follow_host(self, *, is_requested: bool) -> None:
        """Publish the progress and the wait of a main thread that records no events itself."""
        page = self._session.page
        event_count = self._read_event_count()
        if event_count != self._event_count:
            self._event_count = event_count
            self._launches = None
            self._was_waiting = False
            if not is_requested:
                return

        launches = sum(map(sequence_number, self.training_backends))
        frame = current_frames().get(self._watch.main_thread_id)
        is_waiting = frame is not None and self._collectives.is_waiting_at(frame)
        del frame  # a reference would keep the program's locals alive
        now_ns = time.monotonic_ns()
        if self._launches not in (None, launches) or (self._was_waiting and not is_waiting):
            self._event_count = next(self._session.event_counter)
            layout.EVENT.pack_into(page, layout.EVENT_OFFSET, self._event_count, now_ns)
        self._launches = launches
        self._was_waiting = is_waiting
        layout.SIGHTING.pack_into(page, layout.WAIT_SEEN_OFFSET, self._event_count + 1 if is_waiting else 0, now_ns)

    def _follow_device(self) -> bool:
        """Tell the timeline if the GPU has started or completed an operation. Return whether it has stalled.

        CPU operations may move the counters too. While they run, only the dumps show the progress within a phase.
        """
        timeline = self._watch.timeline
        counters = {
            group: (numbers["last_started_collective"], numbers["last_completed_collective"])
            for group, numbers in DEVICE.counters().items()
        }
        host_counters = HOST.counters() if flight_recorder.shared_backends() else None
        is_host_still = all(earlier == host_counters for earlier in self._host_counters)
        self._host_counters.append(host_counters)
        completed_events = timeline.completed_events
        if completed_events != self._completed_events or (is_host_still and counters != self._device_counters):
            self._device_moved_s = time.monotonic()
            self._dumped_position = None
            self._newest_ended_ns = None
            timeline.record_state(None, has_progressed=True)
        self._device_counters = counters
        self._completed_events = completed_events
        return time.monotonic() >= self._device_moved_s + STALL_S

    def _read(self, *, is_requested: bool) -> None:
        """Dump the recorders into the table, unless they are unchanged since the last dump.

        The counters do not show each start and end on a GPU, so a dump with unfinished operations there expires.
        """
        timeline = self._watch.timeline
        event_count = self._read_event_count()
        position = (HOST.counters(), DEVICE.counters())
        is_expired = time.monotonic() >= self._next_dump_s or (is_requested and self._next_dump_s < math.inf)
        if position != self._dumped_position or is_expired:
            groups = flight_recorder.process_groups()
            on_device: list[RecordedOp] = []
            if timeline.enabled:
                with timeline.querying() as may_query:
                    if not may_query:
                        return
                    on_device = [op for op in DEVICE.operations() if op.created_ns > self._graph_recorded_ns]
                    pending_ns = timeline.pending_mark_ns + unix_time_ns() - time.monotonic_ns()
                    on_device = self._marks.with_starts([op for op in on_device if op.group in groups], pending_ns)
                newest_ended_ns = max((op.created_ns for op in on_device if op.has_ended), default=0)
                has_progressed = self._newest_ended_ns is not None and newest_ended_ns > self._newest_ended_ns
                self._newest_ended_ns = newest_ended_ns
                timeline.record_state(self._device_state(on_device), has_progressed=has_progressed)
            self._next_dump_s = math.inf if all(op.has_ended for op in on_device) else time.monotonic() + STALL_S
            self._write_table(groups, [op for op in HOST.operations() if op.group in groups], on_device)
            self._dumped_position = position
        layout.SIGHTING.pack_into(self._session.page, layout.TABLE_READ_OFFSET, event_count + 1, time.monotonic_ns())

    def _device_state(self, operations: Sequence[RecordedOp]) -> str | None:
        """Return the GPU's state from its oldest unfinished operation, or None if all have ended.

        A pipeline starts a receive long before it waits for it, and never waits inside a forward or backward pass. If
        the GPU is inside such a pass, the sends and receives from before that pass therefore do not hold it up.
        """
        tag = self._watch.timeline.last_tag
        pass_began_ns = tag if isinstance(tag, int) else 0
        unfinished = (op for op in operations if not op.has_ended and (op.number or op.created_ns > pass_began_ns))
        oldest = next(unfinished, None)
        if oldest is None:
            return None
        return "waits" if oldest.has_started else "works"

    def _write_table(
        self,
        groups: Mapping[str, torch.distributed.ProcessGroup],
        on_host: Sequence[RecordedOp],
        on_device: Sequence[RecordedOp],
    ) -> None:
        """Write the groups with the newest collectives to the page."""
        by_row: dict[tuple[str, bool], list[RecordedOp]] = {}
        for is_on_device, operations in ((False, on_host), (True, on_device)):
            for op in operations:
                by_row.setdefault((op.group, is_on_device), []).append(op)
        rows = sorted(by_row.items(), key=lambda row: row[1][-1].created_ns)
        rows = [row for row in rows if any(op.number for op in row[1])][-layout.MAX_GROUPS :]

        page = self._session.page
        step_ends = list(self.step_ends)
        for index, ((name, is_on_device), operations) in enumerate(rows):
            has_two_backends = len(set(flight_recorder.backends_of(groups[name]).values())) > 1
            title = f"{name} on the CPU" if has_two_backends and not is_on_device else name
            group = WatchedGroup(title, global_ranks(groups[name]))
            collectives = [op for op in operations if op.number]
            group.row = index
            group.entered = collectives[-1].number
            group.completed = next((op.number - 1 for op in collectives if not op.has_ended), group.entered)
            if is_on_device:
                group.started = next((op.number - 1 for op in collectives if not op.has_started), group.entered)
            write_header(page, group)
            for op in operations[-MAX_RECENT_OPS:]:
                if later := bisect.bisect(step_ends, (op.created_ns,)):  # otherwise its step is not known any more
                    write_op(page, group, op.number, step_ends[later - 1][1], op.name.encode(), op.shape.encode())
        layout.GROUP_COUNT.pack_into(page, layout.GROUP_COUNT_OFFSET, len(rows))
