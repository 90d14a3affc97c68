"""Create and read the progress page, the shared memory in which a worker publishes what it is doing.

The page is an anonymous ``memfd``, so it leaves nothing on disk. The agent can read it at any time, even while the
worker is stopped, or after the worker has died and its last step is needed as evidence. The worker updates the page
with plain memory writes, without system calls. Each value has a single writer and is a whole machine word, in native
byte order because the page never leaves the host. Times come from CLOCK_MONOTONIC. ``lmres.link.page`` defines the
layout.

The user's process can write anything to the page. The agent reads it with ``pread`` instead of mapping it, because
accessing a truncated mapping would kill the agent with SIGBUS. To avoid torn values, the agent reads the page twice and
skips the entries that changed in between.
"""

import contextlib
import os
import re
import struct
import sys
import threading
import time
from dataclasses import dataclass, field

from lmres.link import page
from lmres.scout.hangs.report import (
    MAX_RECENT_OPS,
    PHASES,
    CollectiveRecord,
    DeviceObservation,
    GroupObservation,
    GroupsSource,
    Phase,
)
from lmres.system import linux

MAX_RANKS = 65536
"""The largest process group whose rank list is decoded. Larger groups are reported without their ranks."""

_MAX_REREADS = 5
_FORMAT = (page.PAGE_MAGIC, page.PAGE_VERSION)
_STEP_END = page.COUNTERS_OFFSET + page.COUNTERS.size
_RANK_RANGE = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9})(?:/([1-9][0-9]{0,8}))?)?")


@dataclass(frozen=True, slots=True, kw_only=True)
class PageView:
    """The decoded contents of a progress page. Timestamps are in nanoseconds on CLOCK_MONOTONIC.

    Attributes:
        pid: The process that writes the page.
        step: The number of completed steps.
        step_ns: When the last step completed, or 0 before the first step.
        first_ns: When the first step completed.
        event_count: The number of recorded progress events.
        event_ns: The time of the last event or step, or 0 if there has been neither.
        phase: What the main thread is doing.
        phase_ns: When the current phase began.
        timed_steps: The number of steps in which all waits were recorded. The next four durations cover these steps.
        timed_ns: The duration of the timed steps.
        collective_ns: The time spent waiting for other ranks.
        loader_ns: The time spent waiting for input data.
        io_ns: The time spent waiting for files.
        is_recording: Whether phases and collectives are recorded. If false, the worker records only steps and progress
            marks, so the phase, the durations and the groups are meaningless.
        groups_source: Where ``groups`` come from. See ``WorkerObservation.source``.
        table_read_ns: When the worker last compared ``groups`` with the flight recorder, or 0.
        raw_reads: The last two reads of the page, newest first.
        in_loop: Whether the first forward pass has begun.
        saves: The number of calls that are currently saving a checkpoint, in any thread.
        saved_ns: When the last such call returned.
        group_timeout_ms: The longest timeout that the program has given a process group, or 0 if it has given none.
        in_exit_handlers: Whether the main module has returned, no thread has completed a step since, and the
            interpreter is joining the program's threads or running exit handlers.
        device: The progress of the worker's device, or None if no device work was recorded.
        device_times: The values of ``page.DEVICE_TIMES``. Empty unless step times are measured with device events.
        partners: The rank offsets of the worker's pipeline neighbours.
    """

    pid: int
    step: int
    step_ns: int
    first_ns: int
    event_count: int
    event_ns: int
    phase: Phase
    phase_ns: int
    collective_ns: int
    loader_ns: int
    io_ns: int
    is_recording: bool
    raw_reads: tuple[bytes, bytes] = field(repr=False)
    timed_steps: int = 0
    timed_ns: int = 0
    groups_source: GroupsSource = "counted"
    table_read_ns: int = 0
    in_loop: bool = False
    saves: int = 0
    saved_ns: int = 0
    group_timeout_ms: int = 0
    in_exit_handlers: bool = False
    device: DeviceObservation | None = None
    device_times: tuple[int, ...] = ()
    partners: tuple[int, ...] = ()

    @property
    def groups(self) -> tuple[GroupObservation, ...]:
        """The multi-rank process groups that the worker has used, in order of first use.

        They are decoded on demand, because only reports need them. The page holds 16 groups, after which a new group
        replaces the least recently used one. Sends and receives are not counted, so their ``CollectiveRecord`` has
        number 0. A group's ``left`` is the number of the newest operation known to have completed. The completion of an
        asynchronous operation is not observed.
        """
        if self.groups_source == "stale":
            return ()
        data, previous_data = self.raw_reads
        group_count = _read_word(data, page.GROUP_COUNT_OFFSET)
        groups = (_decode_group(data, previous_data, index) for index in range(group_count))
        return tuple(group for group in groups if group is not None)


class ProgressPage:
    """The agent's handle for one worker's progress page, used to read progress and to request pauses."""

    def __init__(self) -> None:
        self.fd = linux.memfd_create("lmres-progress")
        """The descriptor to pass to the worker."""
        try:
            os.ftruncate(self.fd, page.PAGE_BYTES)
            os.pwrite(self.fd, page.HEADER.pack(page.PAGE_MAGIC, page.PAGE_VERSION, 0), 0)
        except OSError:
            os.close(self.fd)
            raise
        self._step = 0
        self._lock = threading.Lock()
        self.read_error = ""
        """Why the last ``read`` failed, or "" if it succeeded."""

    @property
    def step(self) -> int:
        """The number of completed steps. It remains readable after ``close``."""
        with self._lock:  # the lock keeps the descriptor open
            data = os.pread(self.fd, _STEP_END, 0) if self.fd >= 0 else b""

        if len(data) == _STEP_END:
            magic, version, _ = page.HEADER.unpack_from(data)
            if (magic, version) == _FORMAT:
                self._step, _ = page.COUNTERS.unpack_from(data, page.COUNTERS_OFFSET)
        return self._step

    @property
    def has_peer_error(self) -> bool:
        """Whether a call has failed because of a lost peer, and the worker has completed no step since."""
        with self._lock:
            data = os.pread(self.fd, page.GROUP_TABLE_OFFSET, 0) if self.fd >= 0 else b""
        return _read_word(data, page.PEER_ERROR_OFFSET) > _read_word(data, page.COUNTERS_OFFSET)

    def pause(self, step: int, extra_steps: int = 0) -> None:
        """Ask the worker to pause at the first step boundary at or after ``step``.

        Args:
            step: The step at which to take a snapshot and pause, or 0 to withdraw the request.
            extra_steps: The number of steps to run between the snapshot and the pause.
        """
        self._write(page.EXTRA_STEPS_OFFSET, extra_steps)
        self._write(page.PAUSE_OFFSET, step)

    def deliver_signals(self, revision: int) -> None:
        """Tell the worker to deliver its deferred signals to the program.

        Args:
            revision: The store revision of the ``SignalDelivery`` record that requests the delivery.
        """
        self._write(page.SIGNAL_DELIVERY_OFFSET, revision)

    def announce_recovery(self, state: int) -> None:
        """Tell the worker whether to withhold errors about lost peers, with a value such as ``RECOVERY_COMING``."""
        self._write(page.RECOVERY_OFFSET, state)

    def set_silence_timeouts(self, *, outage_ms: int, replica_ms: int) -> None:
        """Tell a replica how long to wait before it evicts another. 0 means the full heartbeat timeout.

        Args:
            outage_ms: A longer timeout for an unreachable replica.
            replica_ms: A shorter timeout for a silent replica.
        """
        self._write(page.OUTAGE_TIMEOUT_OFFSET, outage_ms)
        self._write(page.REPLICA_TIMEOUT_OFFSET, replica_ms)

    def mark_stopping(self, *, will_restore: bool = False) -> None:
        """Tell the worker that it is being stopped, so that it no longer defers any signal."""
        self._write(page.STOPPED_OFFSET, page.STOPPED_FOR_RESTORE if will_restore else page.STOPPED)

    def _write(self, offset: int, word: int) -> None:
        with self._lock, contextlib.suppress(OSError):
            if self.fd >= 0:
                os.pwrite(self.fd, page.WORD.pack(word), offset)

    def clear(self, writer_pid: int) -> None:
        """Reset the page for the process ``writer_pid``, or for any process if it is 0. A pause request is kept."""
        with self._lock:
            if self.fd >= 0:
                header = page.HEADER.pack(*_FORMAT, writer_pid)
                pause_end = page.PAUSE_OFFSET + page.PAUSE.size
                os.pwrite(self.fd, header.ljust(page.PAUSE_OFFSET, b"\0"), 0)
                os.pwrite(self.fd, bytes(page.PAGE_BYTES - pause_end), pause_end)

    def read(self, pid: int | None = None) -> PageView | None:
        """Read and decode the page. Never raises.

        Args:
            pid: The expected writer. If given, a page written by another process is rejected.

        Returns:
            The contents, or None if the page is unreadable or invalid, in which case ``read_error`` gives the reason.
        """
        try:
            if self.fd < 0:
                raise ValueError("the progress page is closed")

            data = os.pread(self.fd, page.PAGE_BYTES, 0)
            for _ in range(_MAX_REREADS):
                previous_data = data
                data = os.pread(self.fd, page.PAGE_BYTES, 0)
                if data[: page.GROUP_TABLE_OFFSET] == previous_data[: page.GROUP_TABLE_OFFSET]:
                    break

            if len(data) < page.PAGE_BYTES or len(previous_data) < page.PAGE_BYTES:
                raise ValueError(f"the progress page has {len(data)} bytes, expected {page.PAGE_BYTES}")
            view = decode(data, previous_data, pid)
        except (OSError, ValueError, struct.error) as error:
            self.read_error = str(error)
            return None

        self.read_error = ""
        return view

    def close(self) -> None:
        self._step = self.step
        with self._lock:
            fd = self.fd
            self.fd = -1
            if fd >= 0:
                os.close(fd)


def _read_word(data: bytes, offset: int) -> int:
    return int.from_bytes(data[offset : offset + page.WORD.size], sys.byteorder)


def decode(data: bytes, previous_data: bytes, pid: int | None = None) -> PageView:
    """Decode a progress page from two consecutive reads.

    Args:
        data: The later read.
        previous_data: The earlier read, used to detect entries that were being written.
        pid: The expected writer, or None to accept any process.

    Raises:
        ValueError: If the page is invalid, has no writer yet, or was written by another process.
    """
    magic, version, writer_pid = page.HEADER.unpack_from(data)
    if (magic, version) != _FORMAT:
        raise ValueError(
            f"the progress page begins with {magic!r} version {version}, "
            f"expected {page.PAGE_MAGIC!r} version {page.PAGE_VERSION}"
        )
    if writer_pid == 0:
        raise ValueError("lmres has not attached to the worker")
    if pid is not None and writer_pid != pid:
        raise ValueError(f"the progress page was written by process {writer_pid}, expected {pid}")

    step, step_ns = page.COUNTERS.unpack_from(data, page.COUNTERS_OFFSET)
    event_count, event_ns, phase, phase_ns = page.EVENT_PHASE.unpack_from(data, page.EVENT_OFFSET)
    timed_steps, timed_ns, collective_ns, loader_ns, io_ns = page.HOST_TIMES.unpack_from(data, page.HOST_TIMES_OFFSET)
    armed = _read_word(data, page.RECORDING_OFFSET)
    group_count = _read_word(data, page.GROUP_COUNT_OFFSET)
    if phase >= len(PHASES) or group_count > page.MAX_GROUPS or armed > 1:
        raise ValueError(
            f"the progress page is invalid (phase {phase}, {group_count} groups); code outside lmres overwrote it"
        )

    device_times = page.DEVICE_TIMES.unpack_from(data, page.DEVICE_TIMES_OFFSET)
    has_device_times = device_times[0] != 0

    exchange_step, *distances = page.PIPELINE_NEIGHBORS.unpack_from(data, page.PIPELINE_NEIGHBORS_OFFSET)
    partners: tuple[int, ...] = ()
    if timed_steps - exchange_step <= page.PIPELINE_MAX_IDLE_STEPS:
        partners = tuple(sorted(set(distances) - {0}))

    recent_ns = time.monotonic_ns() - page.SIGHTING_LIFETIME_NS
    waited_at_event, wait_seen_ns = page.SIGHTING.unpack_from(data, page.WAIT_SEEN_OFFSET)
    if waited_at_event == event_count + 1 and wait_seen_ns > recent_ns:
        phase = PHASES.index("collective")
        phase_ns = max(phase_ns, event_ns)

    read_at_event, table_read_ns = page.SIGHTING.unpack_from(data, page.TABLE_READ_OFFSET)
    groups_source: GroupsSource = "counted"
    if _read_word(data, page.FROM_RECORDER_OFFSET):
        groups_source = "recorder" if read_at_event == event_count + 1 or table_read_ns > recent_ns else "stale"

    has_main_returned = _read_word(data, page.MAIN_RETURNED_OFFSET) == step + 1
    return PageView(
        pid=writer_pid,
        step=step,
        step_ns=step_ns,
        first_ns=_read_word(data, page.FIRST_STEP_TIME_OFFSET),
        event_count=event_count,
        event_ns=max(event_ns, step_ns),
        phase=PHASES[phase],
        phase_ns=phase_ns,
        timed_steps=timed_steps,
        timed_ns=timed_ns,
        groups_source=groups_source,
        table_read_ns=table_read_ns,
        collective_ns=collective_ns,
        loader_ns=loader_ns,
        io_ns=io_ns,
        is_recording=bool(armed),
        raw_reads=(data, previous_data),
        in_loop=bool(_read_word(data, page.IN_LOOP_OFFSET)),
        saves=_read_word(data, page.ACTIVE_SAVES_OFFSET),
        saved_ns=_read_word(data, page.LAST_SAVE_TIME_OFFSET),
        group_timeout_ms=_read_word(data, page.GROUP_TIMEOUT_OFFSET),
        in_exit_handlers=has_main_returned and PHASES[phase] != "end",
        device=_decode_device(data),
        device_times=device_times if has_device_times else (),
        partners=partners,
    )


def _decode_device(data: bytes) -> DeviceObservation | None:
    queued = _read_word(data, page.QUEUED_SPANS_OFFSET)
    if not queued:
        return None

    passed, moved_ns, polled_ns, stall_ns = page.DEVICE.unpack_from(data, page.DEVICE_OFFSET)
    recorded_state = dict(enumerate(page.DEVICE_STATES)).get(_read_word(data, page.DEVICE_STATE_OFFSET))
    if passed % 2 == 1:
        state = "waits"
    elif recorded_state is not None:
        state = recorded_state
    elif passed < 2 * queued:
        state = "works"
    else:
        state = "idle"

    return DeviceObservation(
        state=state,
        quiet_ms=max(0, polled_ns - moved_ns) // 1_000_000,
        age_ms=max(0, time.monotonic_ns() - polled_ns) // 1_000_000,
        stall_ms=stall_ns // 1_000_000,
    )


def _decode_group(data: bytes, previous_data: bytes, index: int) -> GroupObservation | None:
    """Decode the process group entry at ``index``, or return None if the worker was rewriting it."""
    offset = page.GROUP_TABLE_OFFSET + index * page.GROUP_BYTES
    written, entered, left = page.GROUP.unpack_from(data, offset)
    name, ranks = page.GROUP_TEXTS.unpack_from(data, offset + page.GROUP_TEXTS_OFFSET)
    text_span = slice(offset + page.GROUP_TEXTS_OFFSET, offset + page.GROUP_TEXTS_OFFSET + page.GROUP_TEXTS.size)
    if data[text_span] != previous_data[text_span] or not _decode_text(name):
        return None  # the entry is being replaced by another group

    recent_ops = []
    for sequence in range(max(1, written - MAX_RECENT_OPS + 1), written + 1):
        op_offset = offset + page.RING_OFFSET + (sequence - 1) % page.RING_CAPACITY * page.OP.size
        entry = slice(op_offset, op_offset + page.OP.size)
        head_sequence, number, step, op, shape, tail_sequence = page.OP.unpack(data[entry])
        is_consistent = head_sequence == sequence == tail_sequence and data[entry] == previous_data[entry]
        if is_consistent and _decode_text(op):  # skip an entry that the worker was still writing
            recent_ops.append(
                CollectiveRecord(number=number, op=_decode_text(op), shape=_decode_text(shape), step=step)
            )

    started = _read_word(data, offset + page.STARTED_OPS_OFFSET)
    return GroupObservation(
        name=_decode_text(name),
        ranks=parse_ranks(_decode_text(ranks)),
        entered=entered,
        left=min(left, entered),
        recent=tuple(recent_ops),
        started=min(started - 1, entered) if started else None,
    )


def _decode_text(field: bytes) -> str:
    """Return the text before the first zero byte, or "" if it is not printable text."""
    try:
        text = field.split(b"\0", 1)[0].decode("utf-8")
    except UnicodeDecodeError:
        return ""
    return text if text.isprintable() else ""


def parse_ranks(text: str) -> tuple[int, ...]:
    """Parse a rank list such as ``0-3,8`` or ``0-12/4`` (every fourth rank).

    The result is empty if the text is invalid or lists more than ``MAX_RANKS`` ranks.
    """
    if not text:
        return ()

    result: list[int] = []
    for part in text.split(","):
        match = _RANK_RANGE.fullmatch(part)
        if match is None:
            return ()
        first, last, stride = match.groups()
        ranks = range(int(first), int(last or first) + 1, int(stride or 1))
        if len(result) + len(ranks) > MAX_RANKS:
            return ()
        result += ranks
    return tuple(result)
