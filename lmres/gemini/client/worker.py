"""The worker's client for its vault, through which it stores snapshots and receives the snapshot to resume from.

1. The client does not block training. ``poll_grant`` reads a field, and ``seal`` sends one small message without
   waiting for a reply. A background thread connects, reads messages and maps memory. Only ``connect`` and
   ``await_restore`` wait for the vault, both with a timeout. The restore timeout resets whenever the vault reports
   progress.
2. Each grant is sealed or discarded exactly once. Its memory is not written again until it is granted again.
3. If the vault dies, hangs or sends invalid data, calls raise ``VaultAway`` and only the current capture is lost. The
   thread reconnects to the replacement vault, which the agent starts at the same path. Any other ``VaultError`` is
   permanent: training continues, but the worker is no longer protected.
4. The client is disabled in forked children, such as DataLoader workers.
"""

from __future__ import annotations

import contextlib
import functools
import io
import mmap
import os
import socket
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum, auto
from pathlib import Path
from typing import Any

import msgspec

from lmres.errors import RecordError, StateError, VaultAway, VaultError
from lmres.gemini.client.mapped import (
    Grant,
    GuardedFd,
    MappedBuffers,
    RestoredSnapshot,
    SnapshotPreview,
    map_readonly,
    map_writable,
)
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.certify import ReplayResult
from lmres.gemini.protocol.coordinator import GroupSchedule
from lmres.gemini.protocol.interval import IntervalChoice
from lmres.gemini.protocol.limits import STEP_HASHES_BYTES, replication_timeout_s
from lmres.gemini.wire import unix
from lmres.gemini.wire.channel import MessageReader, close_all, pack
from lmres.system.time_limit import TimeLimit

_CONNECT_TIMEOUT_S = 10.0
_INITIAL_BACKOFF_S = 0.05
_MAX_BACKOFF_S = 1.0
_BACKOFF_RESET_S = 5.0
_TICK_S = 1.0


class _ForcePhase(IntEnum):
    """The phases of a forced snapshot, in order. A snapshot never returns to an earlier phase."""

    REQUESTED = auto()
    ACCEPTED = auto()
    SEALED = auto()
    FLUSHING = auto()
    FLUSHED = auto()


@dataclass(slots=True)
class _ForcedSnapshot:
    step: int
    phase: _ForcePhase = _ForcePhase.REQUESTED


@dataclass(slots=True)
class _StandingRequests:
    """The worker's latest requests, which are sent again after each reconnect.

    Attributes:
        can_replay: The value from ``WorkerVault.set_can_replay``, which is sent as part of ``sizes``.
    """

    sizes: messages.Reserve | None = None
    intervals: messages.IntervalRequest | None = None
    restore: messages.AwaitSnapshot | None = None
    can_replay: bool | None = None


@dataclass(slots=True)
class _RestoreProgress:
    """The vault's responses so far to the worker's request for the snapshot to resume from.

    Attributes:
        answer: The final response, or None while the snapshot is loading.
        local_part: The beginning of the rank-local part, if the vault sent it in advance.
        own_length: The length of the whole rank-local part, once ``local_part`` is set.
        previews: The responses to ``ReadPreview`` that the waiting thread has not seen yet, by their ranges.
        progress_reports: The number of ``Loading`` messages that the waiting thread has not seen yet.
        sources: The open reshard sources, which are closed when the snapshot is released.
    """

    answer: messages.SnapshotFound | messages.SnapshotNotFound | None = None
    snapshot: RestoredSnapshot | None = None
    local_part: RestoredSnapshot | None = None
    own_length: int = 0
    previews: dict[tuple[messages.PartRange, ...], memoryview | None] = field(default_factory=dict)
    progress_reports: int = 0
    sources: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


class WorkerVault:
    """A worker's connection to its vault, which survives vault restarts. Not thread-safe.

    Create the client with ``connect``, and declare the snapshot size with ``reserve``. For each snapshot, get a buffer
    from ``poll_grant``, fill it, and pass it to ``seal``.

    Args:
        path: The vault's Unix socket.
        rank: The worker's global rank.
        generation: The generation to which the worker belongs.
        run_id: The run to which the vault must belong, or an empty string to skip that check.
    """

    def __init__(self, path: Path, *, rank: int, generation: int, run_id: str) -> None:
        self.rank = rank
        self.pid = 0
        """The process id of the vault."""
        self.agreed_steps = GroupSchedule()
        """The capture schedule that all ranks follow. An update replaces the object instead of mutating it."""
        self.snapshot_timeout_s = 0.0
        """The time allowed for a snapshot to become safe after its capture, or to be restored. Never decreases."""
        self.safe = messages.SnapshotSafe()
        """The newest safe step that this worker has captured."""
        self.safe_at_s = 0.0
        """When ``safe`` arrived, on the monotonic clock."""

        self._path = path
        self._hello = messages.WorkerHello(rank=rank, generation=generation, run_id=run_id)
        self._changed = threading.Condition()
        self._stop_event = threading.Event()
        self._disconnect_reason = f"no vault has answered at {path} yet"  # empty while connected
        self._disabled_reason = ""  # set once the client has stopped reconnecting for good
        self._connection: _VaultConnection | None = None

        self._buffers = MappedBuffers()
        self._requests = _StandingRequests()
        self._forced: _ForcedSnapshot | None = None
        self._restore = _RestoreProgress()
        self._step_hashes: memoryview | None = None
        self._hashes_file: GuardedFd | None = None
        self._thread = threading.Thread(target=self._run, name="lmres-vault", daemon=True)
        _live_clients.add(self)

    @classmethod
    def connect(
        cls, path: str | Path, *, rank: int, generation: int, run_id: str = "", timeout_s: float = _CONNECT_TIMEOUT_S
    ) -> WorkerVault:
        """Create a client, and block until a vault accepts it.

        Args:
            path: The vault's Unix socket.
            rank: The worker's global rank.
            generation: The generation to which the worker belongs.
            run_id: The run to which the vault must belong, or an empty string to skip that check.
            timeout_s: How long to wait for the handshake.

        Raises:
            VaultError: If the vault refuses the worker or the timeout expires.
        """
        vault = cls(Path(path), rank=rank, generation=generation, run_id=run_id)
        vault._thread.start()
        try:
            vault._wait(lambda: not vault._disconnect_reason, timeout_s, "the vault's handshake reply")
        except VaultError:
            vault.close()
            raise
        return vault

    def close(self) -> None:
        """Disconnect. A grant that was not sealed is lost. Memory stays mapped while views of it are in use."""
        self._disable("the connection to the vault was closed")
        with self._changed:
            if self._connection is not None:
                self._connection.shut_down()
        if self._thread.is_alive():
            self._thread.join(5.0)

        self._buffers.clear()
        self._release_restored()
        if self._hashes_file is not None:
            self._hashes_file.close()

    def reserve(self, *, shared_bytes: int, own_bytes: int, layout: str = "") -> None:
        """Request snapshot buffers from the vault and from any replacement. Call again when a part grows.

        Args:
            shared_bytes: The size of the shared part.
            own_bytes: The size of the rank-local part.
            layout: Identifies the tensors in the shared part, as in ``messages.Seal``. By passing it, the worker agrees
                to compute checksums, so that local replicas can store their shared part only once (see ``Grant``).
        """
        self._requests.sizes = messages.Reserve(shared_bytes, own_bytes, layout, self._requests.can_replay)
        self.report(self._requests.sizes)

    def set_can_replay(self, can_replay: bool) -> None:
        """Tell the vault whether the model has a module that can be replayed.

        Without such a module, replay certifies no snapshot, so the vault needs no buffers for anchors.
        """
        if can_replay != self._requests.can_replay:
            self._requests.can_replay = can_replay
            sizes = self._requests.sizes
            if sizes is not None:
                self.reserve(shared_bytes=sizes.shared_bytes, own_bytes=sizes.own_bytes, layout=sizes.layout)

    @property
    def buffer_views(self) -> tuple[memoryview, ...]:
        """The buffers that the vault has granted so far and not freed. Callers should drop views of other buffers."""
        return self._buffers.granted_views

    @property
    def step_hashes(self) -> memoryview:
        """Shared memory for the rank's step hashes. It survives worker and vault restarts, but stays on this host."""
        if self._step_hashes is None:
            raise VaultError(self._disabled_reason or self._disconnect_reason)
        return self._step_hashes

    def poll_grant(self, step: int | None = None) -> Grant | None:
        """Return the buffer for the next snapshot without blocking, or None if the capture should be skipped.

        The same grant is returned until it is sealed or discarded.

        Args:
            step: The step to capture. If the group has agreed to wait for a later step, the capture is skipped, so that
                all vaults hold the same steps. None disables this check, but the vault still drops an early snapshot.
        """
        self._buffers.is_being_written = False
        self._check_connected()
        grant = self._buffers.grant
        sizes = self._requests.sizes
        if grant is None or sizes is None:
            return None
        if step is not None and step < self.agreed_steps.not_before:
            return None

        is_shared_too_small = grant.stores_shared and len(grant.shared) < sizes.shared_bytes
        if is_shared_too_small or len(grant.own) < sizes.own_bytes:
            self.discard(grant)  # the grant predates a larger reservation
            return None

        self._buffers.is_being_written = True
        return grant

    def has_grant(self) -> bool:
        """Return whether a buffer of the reserved size is available. Must not be called during a capture."""
        grant = self.poll_grant()
        self._buffers.is_being_written = False
        return grant is not None

    def seal(self, grant: Grant, snapshot: messages.Seal) -> None:
        """Hand a fully written buffer back to the vault. Raise VaultAway if the vault that granted it is gone."""
        self._consume_grant(grant)
        self._release_restored()
        self._send(msgspec.structs.replace(snapshot, number=grant.number))

    def discard(self, grant: Grant) -> None:
        """Hand a buffer back without a snapshot, so that the vault can grant it again."""
        with contextlib.suppress(VaultAway):
            self._consume_grant(grant)
            self._send(messages.Discard(grant.number))

    def poll_forced(self, step: int, capture: Callable[[], bool], *, wait_for_replication: bool) -> bool:
        """Advance a forced snapshot of ``step``. Call repeatedly, without training, until it returns True.

        This is the only way to guarantee a snapshot of a specific step. All ranks must force the same step. The group
        first accepts the step, overriding earlier decisions, and readers lose their holds if the buffers are needed.

        Args:
            step: The step at whose boundary the worker is waiting. No capture may be in progress.
            capture: Captures and seals the step, and returns whether it succeeded. Not called if the vault already has
                the snapshot.
            wait_for_replication: Whether to also wait until the vault has hashed and replicated the snapshot.

        Raises:
            VaultAway: If no vault is connected. A later call starts over with the replacement vault.
        """
        self._check_connected()
        forced = self._forced
        if forced is None or forced.step != step:
            forced = _ForcedSnapshot(step)
            self._forced = forced
            self._send(messages.ForceSnapshot(step))

        if forced.phase is _ForcePhase.ACCEPTED and capture():
            forced.phase = _ForcePhase.SEALED
        if forced.phase is _ForcePhase.SEALED and wait_for_replication:
            forced.phase = _ForcePhase.FLUSHING
            self._send(messages.Flush(step))

        final_phase = _ForcePhase.FLUSHED if wait_for_replication else _ForcePhase.SEALED
        if forced.phase < final_phase:
            return False
        self._forced = None
        return True

    def report(self, message: messages.VaultMessage) -> None:
        """Send a message to the vault, or drop it while disconnected.

        Use this for messages that are resent after a reconnect, or that a replacement vault does not need.
        """
        with contextlib.suppress(VaultAway):
            self._send(message)

    def report_replay(self, **fields: Any) -> None:
        """Report the result of replaying one module. The keyword arguments are the fields of ``ReplayResult``."""
        self.report(messages.ReplayReport(ReplayResult(**fields)))

    def report_intervals(
        self, *, choice: IntervalChoice, overhead: dict[str, float], startup_cost_s: float | None = None
    ) -> None:
        """Report the snapshot and replay intervals that this rank requests, and the costs of protection."""
        self._requests.intervals = messages.IntervalRequest(choice, overhead, startup_cost_s)
        self.report(self._requests.intervals)

    def await_restore(
        self, timeout_s: float = 600.0, on_wait: Callable[[], None] = lambda: None, *, own_first: bool = False
    ) -> RestoredSnapshot | None:
        """Block until the vault provides the snapshot from which this generation resumes.

        Args:
            timeout_s: How long to wait without any progress report from the vault.
            on_wait: Called about once per second while waiting.
            own_first: Whether to return early if a preview arrives first. The caller then gets the whole
                snapshot from ``RestoredSnapshot.await_remainder``.

        Returns:
            The snapshot, or None if the generation starts at step 0.

        Raises:
            StateError: If no source has an intact snapshot.
            VaultError: If the timeout expires or the vault refuses the worker.
        """
        if self._restore.local_part is None:  # otherwise this continues a request, which may already be answered
            self._restore = _RestoreProgress(sources=self._restore.sources)
            request = messages.AwaitSnapshot(own_first)
            self._requests.restore = request
            self.report(request)
        restore = self._restore

        self._wait_for_load(lambda: own_first and restore.local_part is not None, timeout_s, on_wait)
        answer = restore.answer
        if answer is None:
            assert restore.local_part is not None
            preview = SnapshotPreview(
                own_length=restore.own_length,
                read=functools.partial(self._read_preview, restore.local_part, timeout_s),
                is_loading=lambda: restore.answer is None and not self._disabled_reason,
            )
            await_remainder = functools.partial(self.await_restore, timeout_s)
            return replace(restore.local_part, await_remainder=await_remainder, preview=preview)
        restore.local_part = None

        if isinstance(answer, messages.SnapshotNotFound):
            if answer.why:
                raise StateError(answer.why)
            return None
        if restore.snapshot is None or answer.old is None or answer.options is None:
            return restore.snapshot

        from lmres.gemini.client.source import open_reshard_source  # lazy: few workers need its dependencies

        source = open_reshard_source(answer.old, answer.key, answer.options, reader_rank=self.rank)
        return replace(restore.snapshot, reshard_source=restore.sources.enter_context(source))

    def _read_preview(
        self,
        received: RestoredSnapshot,
        timeout_s: float,
        ranges: Sequence[messages.PartRange],
        on_wait: Callable[[], None],
    ) -> list[bytes] | None:
        """Implement ``SnapshotPreview.read``.

        Args:
            received: What the vault has already sent.
            timeout_s: How long to wait without any progress report from the vault.
            ranges: The ranges to read.
            on_wait: Called about once per second while waiting.
        """
        found = [received.read(each) for each in ranges]
        if list(map(len, found)) == [each.length for each in ranges]:
            return found
        if sum(each.length for each in ranges) > received.bytes:  # a damaged header may ask for any length
            return None

        restore = self._restore
        request = messages.ReadPreview(tuple(ranges))
        self.report(request)
        self._wait_for_load(lambda: request.ranges in restore.previews, timeout_s, on_wait)
        data = restore.previews.pop(request.ranges, None)
        if data is None:
            return None
        stream = io.BytesIO(data)
        return [stream.read(each.length) for each in ranges]

    def _wait_for_load(self, is_enough: Callable[[], bool], timeout_s: float, on_wait: Callable[[], None]) -> None:
        """Wait for the vault's final response or for ``is_enough``. Each progress report resets the timeout."""
        restore = self._restore
        description = f"the state of rank {self.rank} for generation {self._hello.generation}"

        def is_over() -> bool:
            return restore.answer is not None or is_enough()

        while not is_over():
            self._wait(lambda: is_over() or restore.progress_reports, timeout_s, description, on_wait)
            if restore.progress_reports:
                restore.progress_reports = 0
                on_wait()

    def _release_restored(self) -> None:
        """Drop the restored snapshot and close its reshard sources.

        After a resize, the memory of the old rank's snapshot is freed only when its last mapping is gone.
        """
        self._restore.snapshot = None
        self._restore.sources.close()

    def _check_connected(self) -> None:
        """Raise VaultError if the client is permanently disabled, or VaultAway if it is temporarily disconnected."""
        if self._disabled_reason:
            raise VaultError(self._disabled_reason)
        if self._disconnect_reason:
            raise VaultAway(self._disconnect_reason)

    def _send(self, message: messages.VaultMessage) -> None:
        with self._changed:
            self._check_connected()
            if self._connection is None:  # closed by the background thread, which has not recorded the reason yet
                raise VaultAway("the vault is gone")
            try:
                self._connection.send(message)
            except VaultAway as error:
                self._disconnect_reason = str(error)
                raise

    def _consume_grant(self, grant: Grant) -> None:
        """Mark a grant as used. Raise VaultAway if it is not the current grant."""
        self._buffers.is_being_written = False
        with self._changed:
            self._check_connected()
            if self._buffers.grant is not grant:
                raise VaultAway(
                    f"snapshot buffer grant {grant.number} was already used, or the vault that issued it died"
                )
            self._buffers.grant = None

    def _wait(
        self,
        condition: Callable[[], object],
        timeout_s: float,
        description: str,
        on_tick: Callable[[], None] = lambda: None,
    ) -> None:
        """Block until the background thread makes a condition true.

        Args:
            condition: The predicate to wait for.
            timeout_s: The maximum time to wait.
            description: Names the awaited response in the timeout message.
            on_tick: Called about once per second while waiting.

        Raises:
            VaultError: If the timeout expires or the client is disabled.
        """
        limit = TimeLimit(timeout_s, _TICK_S)
        while True:
            with self._changed:
                self._changed.wait_for(lambda: condition() or self._disabled_reason, limit.next_tick_s())
            if condition():
                return
            if self._disabled_reason:
                raise VaultError(self._disabled_reason)
            if limit.is_expired():
                message = f"{description} did not arrive within {timeout_s:g} s"
                if self._disconnect_reason:
                    message += f" ({self._disconnect_reason})"
                raise VaultError(message)
            on_tick()

    def _disable(self, reason: str) -> None:
        """Stop the client permanently and wake all waiters. The first reason is kept."""
        with self._changed:
            if not self._disabled_reason:
                self._disabled_reason = reason
            self._changed.notify_all()
        self._stop_event.set()

    # -- background thread

    def _run(self) -> None:
        """Keep the client connected, retrying with exponential backoff, until it is disabled."""
        backoff_s = _INITIAL_BACKOFF_S
        while not self._disabled_reason:
            start_s = time.monotonic()
            try:
                reason = self._serve_connection()
                self._disconnect(reason)
            except Exception as error:  # invalid data from the vault must not crash the program
                self._disconnect(f"the connection to the vault failed: {error!r:.300}")

            if time.monotonic() - start_s > _BACKOFF_RESET_S:
                backoff_s = _INITIAL_BACKOFF_S
            self._stop_event.wait(backoff_s)
            backoff_s = min(2 * backoff_s, _MAX_BACKOFF_S)

    def _serve_connection(self) -> str:
        """Connect and handle messages until the connection ends. Return why it ended."""
        try:
            connection = _VaultConnection(unix.connect(self._path, _CONNECT_TIMEOUT_S))
        except OSError as error:
            return f"failed to connect to the vault at {self._path}: {error.strerror or error}"
        with self._changed:
            self._connection = connection

        try:
            hashes_file = self._hashes_file
            if hashes_file is not None and hashes_file.is_same_file(hashes_file.fd):
                connection.send(self._hello, [hashes_file.fd])
            else:
                connection.send(self._hello)

            while not self._disabled_reason:
                received = connection.reader.read()
                if received is None:
                    break
                message, fds = received
                try:
                    self._handle(message, fds)
                finally:
                    close_all(fds)
            return "the vault is gone (it closed the connection)"
        finally:
            with self._changed:
                self._connection = None
                connection.close()

    def _disconnect(self, reason: str) -> None:
        """Record that the connection was lost, and release the buffers of that vault."""
        with self._changed:
            self._disconnect_reason = reason
            views = self._buffers.clear()
        self._buffers.release_pages(views, self.pid, self._stop_event)

    def _handle(self, message: messages.VaultMessage, fds: list[int]) -> None:
        """Apply one message from the vault to the client's state. The caller closes ``fds``."""
        forced = self._forced
        match message:
            case messages.WorkerWelcome():
                self._on_welcome(message.pid, fds[0])
            case messages.ClientRefused():
                self._disable(message.why)
            case messages.BufferMemory():
                self._buffers.map(message, fds)
            case messages.GrantBuffer():
                self._buffers.on_grant(message)
                return  # skip the notification, to avoid contending with the training thread for the lock
            case messages.SnapshotSafe():
                self.safe_at_s = time.monotonic()
                self.safe = message
                return
            case messages.ReplicationTimeout():
                self.snapshot_timeout_s = max(self.snapshot_timeout_s, message.round_s)
            case messages.Schedule(steps=steps):  # keep the old intervals while a restarted vault reports none
                interval = steps.interval or self.agreed_steps.interval
                replays = steps.replays or self.agreed_steps.replays
                self.agreed_steps = replace(steps, interval=interval, replays=replays)
            case messages.ForceAccepted():
                if forced is not None and forced == _ForcedSnapshot(message.step, _ForcePhase.REQUESTED):
                    forced.phase = _ForcePhase.SEALED if message.is_sealed else _ForcePhase.ACCEPTED
            case messages.Flushed():
                if forced is not None and forced == _ForcedSnapshot(message.step, _ForcePhase.FLUSHING):
                    forced.phase = _ForcePhase.FLUSHED
            case messages.Loading():
                self._restore.progress_reports += 1
            case messages.OwnPartFound():
                self._restore.own_length = message.own_length
                self._restore.local_part = RestoredSnapshot.from_local_part(message, fds[0])
            case messages.PreviewRead():
                length = sum(each.length for each in message.ranges)
                self._restore.previews[message.ranges] = map_readonly(fds[0], length) if fds else None
            case messages.SnapshotNotFound():
                self._requests.restore = None
                self._restore.answer = message
            case messages.SnapshotFound():
                restored = RestoredSnapshot.from_message(message, fds)
                self._restore.snapshot = restored
                self.snapshot_timeout_s = max(self.snapshot_timeout_s, replication_timeout_s(restored.bytes))
                self._requests.restore = None
                self._restore.answer = message
            case _:
                raise RecordError(f"unexpected message from the vault: {message!r:.100}")

        with self._changed:
            self._changed.notify_all()

    def _on_welcome(self, pid: int, step_hashes_fd: int) -> None:
        """Complete the handshake: map the step hashes, and resend the requests that a new vault would not know."""
        self.pid = pid
        if self._hashes_file is None:
            self._step_hashes = map_writable(step_hashes_fd, STEP_HASHES_BYTES, prefault=False)
            self._hashes_file = GuardedFd(os.dup(step_hashes_fd))
        elif not self._hashes_file.is_same_file(step_hashes_fd):
            self._disable(
                "the restarted vault could not take over this rank's step hashes, which are used to verify a resume"
            )
            return

        with self._changed:
            self._disconnect_reason = ""
            self._forced = None
        for request in (self._requests.sizes, self._requests.intervals, self._requests.restore):
            if request is not None:
                self.report(request)

    def _detach_after_fork(self) -> None:
        """Drop the connection in a forked child, since it belongs to the parent."""
        self._disabled_reason = "a forked process cannot use its parent's connection to the vault"
        self._changed = threading.Condition()
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        if self._hashes_file is not None:
            self._hashes_file.close()


class NoVault(WorkerVault):
    """A stub client for workers that take no snapshots. It never connects, grants no buffers and drops all reports."""

    def __init__(self) -> None:
        super().__init__(Path(), rank=0, generation=0, run_id="")
        self._step_hashes = memoryview(mmap.mmap(-1, STEP_HASHES_BYTES))
        self.pid = os.getpid()

    def poll_grant(self, step: int | None = None) -> Grant | None:
        return None


_live_clients: weakref.WeakSet[WorkerVault] = weakref.WeakSet()


def _after_fork() -> None:
    for vault in list(_live_clients):
        vault._detach_after_fork()


os.register_at_fork(after_in_child=_after_fork)


class _VaultConnection:
    """A single socket connection to the vault. Sends never block, and only one thread may use ``reader``."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._sock.settimeout(None)
        self._file = GuardedFd(self._sock.fileno())
        self.reader = MessageReader(self._sock)

    def send(self, message: messages.VaultMessage, fds: Sequence[int] = ()) -> None:
        """Send a message without blocking.

        Raises:
            VaultAway: If the message could not be sent completely. The connection must then be closed.
        """
        data = pack(message, len(fds))
        flags = socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
        try:
            if fds:
                sent = socket.send_fds(self._sock, [data], list(fds), flags)
            else:
                sent = self._sock.send(data, flags)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise VaultAway(f"the vault is gone ({error.strerror or error})") from error

        if sent < len(data):
            self.shut_down()
            raise VaultAway("the vault is not reading its messages; its process is hung or stopped")

    def shut_down(self) -> None:
        """Shut down the socket to unblock the reader thread. Thread-safe."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket. Must not be called while a thread is reading from it."""
        self.reader.close()
        self._sock.detach()
        self._file.close()
