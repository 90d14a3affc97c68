"""A worker's client for the vault: it writes snapshots into buffers that the vault grants.

Rules:

1. Training never waits here. ``poll_grant`` reads a field. Sealing sends one small message and does not wait for an
   answer. A thread connects, reads the vault's messages and maps memory. Only ``connect`` and ``await_restore`` wait,
   with a time limit. That of a restore begins again whenever the vault reports progress.
2. A grant is used once: it is sealed or discarded. Its memory is not written again before the next grant.
3. If the vault dies, hangs or sends invalid data, only the current capture is lost (``VaultAway``). The thread connects
   to the next vault, which the agent starts at the same path. Any other ``VaultError`` is final: this worker is no
   longer protected, and training continues.
4. A forked child (such as a data loader's worker) has no vault.
"""

from __future__ import annotations

import contextlib
import functools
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
from lmres.gemini.client.mapped import Grant, GuardedFd, MappedBuffers, RestoredSnapshot, map_writable
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.certify import ReplayResult
from lmres.gemini.protocol.coordinator import GroupSchedule
from lmres.gemini.protocol.interval import IntervalChoice
from lmres.gemini.protocol.limits import STEP_HASHES_BYTES, replication_timeout_s
from lmres.gemini.wire import unix
from lmres.gemini.wire.channel import MessageReader, close_all, pack

_CONNECT_TIMEOUT_S = 10.0
_INITIAL_BACKOFF_S = 0.05
_MAX_BACKOFF_S = 1.0
_BACKOFF_RESET_S = 5.0
_TICK_S = 1.0


class _ForcePhase(IntEnum):
    """How far a forced snapshot has come. It only goes forward."""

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
    """What the worker has asked for and a new vault must hear again. ``replays``: see ``WorkerVault.set_can_replay``."""

    sizes: messages.Reserve | None = None
    intervals: messages.IntervalRequest | None = None
    restore: messages.AwaitSnapshot | None = None
    can_replay: bool | None = None


@dataclass(slots=True)
class _RestoreProgress:
    """What the vault has said of the snapshot to continue from. ``loadings``: its reports of progress."""

    answer: messages.SnapshotFound | messages.SnapshotNotFound | None = None
    snapshot: RestoredSnapshot | None = None
    local_part: RestoredSnapshot | None = None
    progress_reports: int = 0
    sources: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


class WorkerVault:
    """The worker's connection to its vault, also across restarts of the vault. Not thread-safe."""

    def __init__(self, path: Path, *, rank: int, generation: int, run_id: str) -> None:
        self.rank = rank
        self.pid = 0
        """The process id of the vault."""
        self.agreed_steps = GroupSchedule()
        """The steps that all ranks capture. Another object replaces it when they change."""
        self.snapshot_timeout_s = 0.0
        """How long this state may take from its capture until it is safe, or to be copied back. It only grows."""
        self.safe_after_s = 0.0
        """How long that has taken for the newest safe step."""

        self._path = path
        self._hello = messages.WorkerHello(rank=rank, generation=generation, run_id=run_id)
        self._changed = threading.Condition()
        self._stop_event = threading.Event()
        self._disconnect_reason = f"no vault has answered at {path} yet"  # empty while connected
        self._disabled_reason = ""  # why this worker will have no vault any more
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
        """Connect to the vault's socket at ``path``. Raises VaultError if no vault accepts this worker in time."""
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
        """Ask this vault and later ones for buffers of this size. Call it again if a part has grown.

        ``layout``: as in ``messages.Seal``. A worker that names it agrees to compute checksums, so that replicas on
        this host can store their shared part once (``Grant``).
        """
        self._requests.sizes = messages.Reserve(shared_bytes, own_bytes, layout, self._requests.can_replay)
        self.report(self._requests.sizes)

    def set_can_replay(self, can_replay: bool) -> None:
        """Say whether any module can be replayed. If none can, no key is certified, and older ones need no buffers."""
        if can_replay != self._requests.can_replay:
            self._requests.can_replay = can_replay
            sizes = self._requests.sizes
            if sizes is not None:
                self.reserve(shared_bytes=sizes.shared_bytes, own_bytes=sizes.own_bytes, layout=sizes.layout)

    @property
    def buffer_views(self) -> tuple[memoryview, ...]:
        """The memory that grants have named, and that the vault has not freed. Views of any other should be dropped."""
        return self._buffers.granted_views

    @property
    def step_hashes(self) -> memoryview:
        """Writable memory that outlives this worker and its vault. It does not leave the host."""
        if self._step_hashes is None:
            raise VaultError(self._disabled_reason or self._disconnect_reason)
        return self._step_hashes

    def poll_grant(self, step: int | None = None) -> Grant | None:
        """Return the buffer to write now, or None to skip this capture. The same one is returned until it is used.

        ``step``: the step to capture. It is skipped if the group has agreed on a later one, so that all vaults capture
        the same steps. With None a buffer is returned anyway, but the vault drops a snapshot that comes too early.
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
            self.discard(grant)  # it was granted before a larger size was requested
            return None

        self._buffers.is_being_written = True
        return grant

    def has_grant(self) -> bool:
        """Return whether a buffer of the requested size is free. No capture may be in progress."""
        grant = self.poll_grant()
        self._buffers.is_being_written = False
        return grant is not None

    def seal(self, grant: Grant, snapshot: messages.Seal) -> None:
        """Hand over a buffer that is completely written. Raises VaultAway if the vault that granted it is gone."""
        self._consume_grant(grant)
        self._release_restored()
        self._send(msgspec.structs.replace(snapshot, number=grant.number))

    def discard(self, grant: Grant) -> None:
        """Return a buffer that was not completely written. It will be granted again."""
        with contextlib.suppress(VaultAway):
            self._consume_grant(grant)
            self._send(messages.Discard(grant.number))

    def poll_forced(self, step: int, capture: Callable[[], bool], *, waits_for_copies: bool) -> bool:
        """Force a snapshot of this step. Call it again and again, without training, until it returns True.

        This is the only way to get a snapshot of an exact step. All ranks must force the same one. The group first
        accepts the step, whatever it has decided before, and readers give up their holds on buffers.

        Args:
            step: The step at whose boundary the worker waits. No capture may be in progress.
            capture: Captures and seals the step, and returns whether it could. It is not called if the vault has it.
            waits_for_copies: Also wait until the vault has the digests, and other vaults have their copies.

        Raises:
            VaultAway: There is no vault at present. A later call begins again with the next one.
        """
        self._check_connected()
        forced = self._forced
        if forced is None or forced.step != step:
            forced = _ForcedSnapshot(step)
            self._forced = forced
            self._send(messages.ForceSnapshot(step))

        if forced.phase is _ForcePhase.ACCEPTED and capture():
            forced.phase = _ForcePhase.SEALED
        if forced.phase is _ForcePhase.SEALED and waits_for_copies:
            forced.phase = _ForcePhase.FLUSHING
            self._send(messages.Flush(step))

        final_phase = _ForcePhase.FLUSHED if waits_for_copies else _ForcePhase.SEALED
        if forced.phase < final_phase:
            return False
        self._forced = None
        return True

    def report(self, message: messages.VaultMessage) -> None:
        """Send a message, or drop it without a vault. The next vault gets the message again or does not need it."""
        with contextlib.suppress(VaultAway):
            self._send(message)

    def report_replay(self, **fields: Any) -> None:
        """Report the result of computing one part of the model again, with the fields of ``certify.ReplayResult``."""
        self.report(messages.ReplayReport(ReplayResult(**fields)))

    def report_intervals(self, *, choice: IntervalChoice, overhead: dict[str, float]) -> None:
        """Report the intervals that this rank asks for, and the overhead of protection."""
        self._requests.intervals = messages.IntervalRequest(choice, overhead)
        self.report(self._requests.intervals)

    def await_restore(
        self, timeout_s: float = 600.0, on_wait: Callable[[], None] = lambda: None, *, own_first: bool = False
    ) -> RestoredSnapshot | None:
        """Return the snapshot that this generation starts from, or None if it starts from step 0.

        ``on_wait`` is called about once a second. ``own_first``: return the own part if it comes sooner
        (``RestoredSnapshot.await_remainder``). Raises StateError if no source has a complete snapshot, VaultError if there is no progress
        for ``timeout_s``.
        """
        if self._restore.local_part is None:  # else the request was made, and may have its answer
            self._restore = _RestoreProgress(sources=self._restore.sources)
            request = messages.AwaitSnapshot(own_first)
            self._requests.restore = request
            self.report(request)
        restore = self._restore

        def has_update() -> bool:
            return (
                restore.answer is not None
                or restore.progress_reports > 0
                or (own_first and restore.local_part is not None)
            )

        description = f"the state of rank {self.rank} for generation {self._hello.generation}"
        while (answer := restore.answer) is None:
            if own_first and restore.local_part is not None:
                return replace(restore.local_part, await_remainder=functools.partial(self.await_restore, timeout_s))
            self._wait(has_update, timeout_s, description, on_wait)
            if restore.progress_reports:
                restore.progress_reports = 0
                on_wait()
        restore.local_part = None

        if isinstance(answer, messages.SnapshotNotFound):
            if answer.why:
                raise StateError(answer.why)
            return None
        if restore.snapshot is None or answer.old is None or answer.options is None:
            return restore.snapshot

        from lmres.gemini.client.source import open_reshard_source  # few workers need all that it imports

        source = open_reshard_source(answer.old, answer.key, answer.options, reader_rank=self.rank)
        return replace(restore.snapshot, reshard_source=restore.sources.enter_context(source))

    def _release_restored(self) -> None:
        """Drop the restored snapshot. The system gets the memory of a donor's back only with the last mapping."""
        self._restore.snapshot = None
        self._restore.sources.close()

    def _check_connected(self) -> None:
        if self._disabled_reason:
            raise VaultError(self._disabled_reason)
        if self._disconnect_reason:
            raise VaultAway(self._disconnect_reason)

    def _send(self, message: messages.VaultMessage) -> None:
        with self._changed:
            self._check_connected()
            if self._connection is None:  # the thread has closed it, and has not said why yet
                raise VaultAway("the vault is gone")
            try:
                self._connection.send(message)
            except VaultAway as error:
                self._disconnect_reason = str(error)
                raise

    def _consume_grant(self, grant: Grant) -> None:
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
        deadline_s = time.monotonic() + timeout_s
        while True:
            with self._changed:
                self._changed.wait_for(
                    lambda: condition() or self._disabled_reason, min(_TICK_S, deadline_s - time.monotonic())
                )
            if condition():
                return
            if self._disabled_reason:
                raise VaultError(self._disabled_reason)
            if time.monotonic() >= deadline_s:
                message = f"{description} did not arrive within {timeout_s:g} s"
                if self._disconnect_reason:
                    message += f" ({self._disconnect_reason})"
                raise VaultError(message)
            on_tick()

    def _disable(self, reason: str) -> None:
        with self._changed:
            if not self._disabled_reason:
                self._disabled_reason = reason
            self._changed.notify_all()
        self._stop_event.set()

    # -- the thread

    def _run(self) -> None:
        backoff_s = _INITIAL_BACKOFF_S
        while not self._disabled_reason:
            start_s = time.monotonic()
            try:
                reason = self._serve_connection()
                self._disconnect(reason)
            except Exception as error:  # the vault may send anything, and the program must not fail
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
        with self._changed:
            self._disconnect_reason = reason
            views = self._buffers.clear()
        self._buffers.release_pages(views, self.pid, self._stop_event)

    def _handle(self, message: messages.VaultMessage, fds: list[int]) -> None:
        forced = self._forced
        match message:
            case messages.WorkerWelcome():
                self._on_welcome(message.pid, fds[0])
            case messages.ClientRefused():
                self._disable(message.why)
            case messages.BufferMemory():
                self._buffers.map(message, fds)
            case messages.GrantBuffer():
                self.safe_after_s = message.safe_after_s
                self._buffers.on_grant(message)
                return  # without the lock, which the training takes
            case messages.ReplicationTimeout():
                self.snapshot_timeout_s = max(self.snapshot_timeout_s, message.round_s)
            case messages.Schedule(steps=steps):  # a new vault sends no intervals until it knows them
                interval = steps.interval or self.agreed_steps.interval
                replay_interval = steps.replay_interval or self.agreed_steps.replay_interval
                self.agreed_steps = replace(steps, interval=interval, replay_interval=replay_interval)
            case messages.ForceAccepted():
                if forced is not None and forced == _ForcedSnapshot(message.step, _ForcePhase.REQUESTED):
                    forced.phase = _ForcePhase.SEALED if message.is_sealed else _ForcePhase.ACCEPTED
            case messages.Flushed():
                if forced is not None and forced == _ForcedSnapshot(message.step, _ForcePhase.FLUSHING):
                    forced.phase = _ForcePhase.FLUSHED
            case messages.Loading():
                self._restore.progress_reports += 1
            case messages.OwnPartFound():
                self._restore.local_part = RestoredSnapshot.from_local_part(message, fds[0])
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
        """Map the step hashes, which completes the handshake, and repeat the requests that the vault may not know."""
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
    """The client of a worker whose state is not kept. It never connects, grants no memory and drops all reports."""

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
    """One connection to the vault. Sending never waits, and one thread uses the ``reader``."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._sock.settimeout(None)
        self._file = GuardedFd(self._sock.fileno())
        self.reader = MessageReader(self._sock)

    def send(self, message: messages.VaultMessage, fds: Sequence[int] = ()) -> None:
        """Send a message without waiting. Raises VaultAway if the vault does not take it; then close the connection."""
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
        """End the connection, so that the reader stops waiting. Thread-safe."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Free the socket. Call it when no thread reads any more."""
        self.reader.close()
        self._sock.detach()
        self._file.close()
