"""A worker's client for the vault: it writes snapshots into memory that the vault grants.

Rules:

1. Training never waits here. ``poll_grant`` reads a field. Sealing sends one small message and does not wait for an
   answer. A thread connects, reads the vault's messages and maps memory. Only ``connect`` and ``await_restore`` wait,
   with a time limit. That of a restore begins again whenever the vault reports progress.
2. A grant is used once: it is sealed or discarded. Its memory is not written again before the next grant.
3. If the vault dies, hangs or sends invalid data, only the current capture is lost (``VaultAway``). The thread connects
   to the next vault, which the agent starts at the same path. Any other ``VaultError`` is final: this worker is no
   longer protected, and training continues.
4. The step hashes outlive the vault, since the worker hands their memory to the next vault. All other memory of
   a dead vault is returned to the system, because the next vault needs it.
5. A forked child (such as a data loader's worker) has no vault.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from lmres.errors import RecordError, StateError, VaultAway, VaultError
from lmres.gemini.client.mapped import (
    Descriptor,
    Grant,
    MappedPart,
    Restored,
    give_back,
    has_ended,
    map_part,
    map_readonly,
    map_writable,
)
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.certify import Replayed
from lmres.gemini.protocol.inventory import Key
from lmres.gemini.protocol.limits import STEP_HASHES_BYTES, round_limit_s
from lmres.gemini.wire import unix
from lmres.gemini.wire.channel import MessageReader, pack

_CONNECT_S = 10.0
_FIRST_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 1.0
_CALM_S = 5.0
_LEFT_S = 30.0
_NO_MEMORY = memoryview(bytearray())


class WorkerVault:
    """The worker's connection to its vault, also across restarts of the vault. Not thread-safe."""

    def __init__(self, path: Path, *, rank: int, generation: int, run_id: str) -> None:
        self.rank = rank
        self.generation = generation
        self._path = path
        self._run_id = run_id
        self._changed = threading.Condition()
        self._ending = threading.Event()
        self._disconnected = f"no vault has answered at {path} yet"  # empty while connected
        self._off = ""  # why this worker will have no vault any more
        self._connection: _VaultConnection | None = None
        self._pid = 0
        self._grant: Grant | None = None
        self._writing: Grant | None = None  # stays set if its vault dies
        self._gate = 0
        self.interval = 0
        """Steps between two captures, as the group has agreed; 0 if it has not."""
        self.replay_interval = 0
        """Steps between two replays, likewise."""
        self.soon = 0
        """A step that all ranks capture beside those of the interval; 0 if there is none."""
        self.round_s = 0.0
        """How long this state may take from its capture until it is safe, or to be copied back. It only grows."""
        self._flush_step = self._flushed_step = self._needed_step = self._insisted_step = -1
        self._opened: messages.Opened | None = None
        self._loadings = 0
        self._paced: messages.Pace | None = None
        self._wanted: messages.Reserve | None = None
        self._replays: bool | None = None
        self._slots: dict[tuple[int, str], MappedPart] = {}  # replaced as a whole, since two threads read it
        self._step_hashes: memoryview | None = None
        self._hashes_file: Descriptor | None = None
        self._restored: Restored | None = None
        self._found: messages.Found | None = None
        self._sources = contextlib.ExitStack()
        self._awaits = False
        self._restore_answer: str | None = None  # "restored", "nothing", or why it failed
        self._thread = threading.Thread(target=self._run, name="lmres-vault", daemon=True)
        _live.add(self)

    @classmethod
    def connect(
        cls, path: str | Path, *, rank: int, generation: int, run_id: str = "", timeout_s: float = _CONNECT_S
    ) -> WorkerVault:
        """Connect to the vault's socket at ``path``. Raises VaultError if no vault accepts this worker in time."""
        vault = cls(Path(path), rank=rank, generation=generation, run_id=run_id)
        vault._thread.start()
        try:
            vault._wait(lambda: not vault._disconnected, timeout_s, "the vault's welcome")
        except VaultError:
            vault.close()
            raise
        return vault

    def reserve(self, *, shared_bytes: int, own_bytes: int, layout: str = "") -> None:
        """Ask this vault and later ones for slots of this size. Call it again if a part has grown.

        ``layout``: as in ``seal``. A worker that names it agrees to compute checksums, so that replicas on this host
        can store their shared part once (``Grant``).
        """
        self._wanted = messages.Reserve(
            shared_bytes=shared_bytes, own_bytes=own_bytes, layout=layout, replays=self._replays
        )
        self._send_or_skip(self._wanted)

    def can_replay(self, replays: bool) -> None:
        """Say whether any module can be replayed. If none can, no key is certified, and older ones need no slots."""
        if replays != self._replays:
            self._replays = replays
            if (asked := self._wanted) is not None:
                self.reserve(shared_bytes=asked.shared_bytes, own_bytes=asked.own_bytes, layout=asked.layout)

    @property
    def memories(self) -> tuple[memoryview, ...]:
        """All memory that grants may name now. The vault has freed any other, so views of it should be dropped."""
        return tuple(part.view for part in self._slots.values())

    def poll_grant(self, step: int | None = None) -> Grant | None:
        """Return the slot to write now, or None to skip this capture. The same slot is returned until it is used.

        ``step``: the step to capture. It is skipped if the group has agreed on a later one, so that all vaults capture
        the same steps. With None a slot is returned anyway, but the vault drops a snapshot that comes too early.
        """
        self._writing = None
        self._check()
        grant = self._grant
        if grant is None or self._wanted is None or (step is not None and step < self._gate):
            return None
        lacks_shared = grant.stores_shared and len(grant.shared) < self._wanted.shared_bytes
        if lacks_shared or len(grant.own) < self._wanted.own_bytes:
            self.discard(grant)  # it was granted before a larger size was requested
            return None
        self._writing = grant
        return grant

    @property
    def pid(self) -> int:
        """The process id of the vault."""
        return self._pid

    @property
    def gate(self) -> int:
        """The group has agreed to capture no earlier step."""
        return self._gate

    def seal(
        self,
        grant: Grant,
        *,
        step: int,
        shared_length: int,
        own_length: int,
        finite: bool = True,
        all_finite: bool = True,
        layout: str = "",
        topology: str = "",
        blocking_ms: float = 0.0,
        checksum: str = "",
    ) -> None:
        """Hand over a slot that is completely written. The vault computes the digests and makes the snapshot readable.

        ``finite``: of the parameters; ``all_finite``: of the whole shared part. ``layout``: only ranks with the same
        text can be replicas, whose shared parts are compared. ``checksum``: of the shared part, if the grant wants it.
        Raises VaultAway if the vault that granted the slot is gone.
        """
        self._use_up(grant)
        self._flush_step = self._flushed_step = -1
        self._release_restored()
        self._send(
            messages.Seal(
                slot=grant.slot,
                number=grant.number,
                step=step,
                shared_length=shared_length,
                own_length=own_length,
                finite=finite,
                all_finite=all_finite,
                layout=layout,
                topology=topology,
                blocking_ms=blocking_ms,
                checksum=checksum,
            )
        )

    def poll_flushed(self, step: int) -> bool:
        """Return whether the vault is done with the digests and the copies of this sealed step. The first call asks.

        Raises VaultAway if the vault is gone.
        """
        self._check()
        if self._flush_step != step:
            self._send(messages.Flush(step))
            self._flush_step = step
        return self._flushed_step == step

    def insist(self, step: int) -> None:
        """Ask the group to keep this step whatever its gate says. All ranks must. Raises VaultAway."""
        self._opened, self._insisted_step = None, step
        self._send(messages.Insist(step))

    def poll_opened(self) -> messages.Opened | None:
        """Return the answer to ``insist`` once it is there. Raises VaultAway if the vault that was asked is gone."""
        self._check()
        if self._insisted_step < 0:
            raise VaultAway("the vault was replaced")
        return self._opened

    def has_grant(self) -> bool:
        """Return whether a slot of the requested size is free. No capture may be in progress."""
        grant = self.poll_grant()
        self._writing = None
        return grant is not None

    def missed(self, step: int, *, soon: int = 0) -> None:
        """Report a missed capture, so that other ranks do not keep theirs. See ``messages.Missed``."""
        self._send_or_skip(messages.Missed(step=step, soon=soon))

    def overdue(self, *, steps: int, work_s: float) -> None:
        """Report that so much work has no capture."""
        self._send_or_skip(messages.Overdue(steps=steps, work_s=work_s))

    def need_slot(self, step: int) -> None:
        """Say that the training is paused until this step is captured, so that no reader keeps a slot from it."""
        if self._needed_step != step:
            self._needed_step = step
            self._send_or_skip(messages.NeedSlot())

    def spoilt(self, step: int, *, layout: str) -> None:
        """Report that this step has no snapshot, because its parameters are not finite. Replicas may have one."""
        self._send_or_skip(messages.Spoilt(step=step, layout=layout))

    def replayed(self, **fields: Any) -> None:
        """Report the result of computing one part of the model again, with the fields of ``certify.Replayed``."""
        self._send_or_skip(messages.ReplayReport(Replayed(**fields)))

    def pace(self, *, interval: int, wanted: int, replay_interval: int, overhead: dict[str, float]) -> None:
        """Report the current interval, the ones this rank asks for (0 for none), and the overhead of protection."""
        self._paced = messages.Pace(
            interval=interval, wanted=wanted, replay_interval=replay_interval, overhead=overhead
        )
        self._send_or_skip(self._paced)

    def discard(self, grant: Grant) -> None:
        """Return a slot that was not completely written. It will be granted again."""
        with contextlib.suppress(VaultAway):
            self._use_up(grant)
            self._send(messages.Discard(slot=grant.slot, number=grant.number))

    def withdraw(self, step: int) -> None:
        """Withdraw the snapshot of this step, captured in this generation: it must not be used."""
        self._send_or_skip(messages.Withdraw(step))

    @property
    def step_hashes(self) -> memoryview:
        """Writable memory that outlives this worker and its vault. It does not leave the host."""
        if self._step_hashes is None:
            raise VaultError(self._off or self._disconnected)
        return self._step_hashes

    def await_restore(
        self, timeout_s: float = 600.0, on_progress: Callable[[], None] = lambda: None
    ) -> Restored | None:
        """Return the snapshot that this generation starts from, or None if it starts from step 0.

        ``on_progress`` is called about once a second while the vault is loading it. Raises StateError if no source has
        a complete snapshot, VaultError if there is no progress for ``timeout_s``.
        """
        self._restore_answer = None
        self._awaits = True
        self._send_or_skip(messages.Await())
        what = f"the state of rank {self.rank} for generation {self.generation}"
        seen = self._loadings

        def is_answered() -> bool:
            return self._restore_answer is not None

        while not is_answered():
            self._wait(lambda: is_answered() or self._loadings > seen, timeout_s, what)  # noqa: B023
            if self._loadings > seen:
                seen = self._loadings
                on_progress()
        answer = self._restore_answer or ""
        if answer not in ("restored", "nothing"):
            raise StateError(answer)
        return self._with_old_ranks() if answer == "restored" else None

    def _with_old_ranks(self) -> Restored | None:
        restored, found = self._restored, self._found
        if restored is None or found is None or found.old is None or found.options is None:
            return restored
        from lmres.gemini.client.old_ranks import old_ranks  # few workers need all that it imports

        source = old_ranks(found.old, Key(found.step, found.origin), found.options, reader=self.rank)
        return replace(restored, other=self._sources.enter_context(source))

    def _release_restored(self) -> None:
        """The vault frees the memory of a donor's snapshot, but the system gets it back only with the last mapping."""
        self._restored = self._found = None
        self._sources.close()

    def close(self) -> None:
        """Disconnect. A grant that was not sealed is lost. Memory stays mapped while views of it are in use."""
        self._end("the connection to the vault was closed")
        with self._changed:
            if self._connection is not None:
                self._connection.shut_down()
        if self._thread.is_alive():
            self._thread.join(5.0)
        self._grant = None
        self._slots = {}
        self._release_restored()
        if self._hashes_file is not None:
            self._hashes_file.close()

    # -- to the vault

    def _check(self) -> None:
        if self._off:
            raise VaultError(self._off)
        if self._disconnected:
            raise VaultAway(self._disconnected)

    def _send_or_skip(self, message: messages.Message) -> None:
        """Send a message, or drop it without a vault. The next vault gets the message again or does not need it."""
        with contextlib.suppress(VaultAway):
            self._send(message)

    def _send(self, message: messages.Message) -> None:
        with self._changed:
            self._check()
            if self._connection is None:  # the thread has closed it, and has not said why yet
                raise VaultAway("the vault is gone")
            try:
                self._connection.send(message)
            except VaultAway as error:
                self._disconnected = str(error)
                raise

    def _use_up(self, grant: Grant) -> None:
        self._writing = None
        with self._changed:
            self._check()
            if self._grant is not grant:
                raise VaultAway(f"grant {grant.number} of slot {grant.slot} was already used, or its vault has died")
            self._grant = None

    def _wait(self, condition: Callable[[], bool], timeout_s: float, what: str) -> None:
        end_s = time.monotonic() + timeout_s
        with self._changed:
            while not condition():
                if self._off:
                    raise VaultError(self._off)
                left_s = end_s - time.monotonic()
                if left_s <= 0:
                    why = f" ({self._disconnected})" if self._disconnected else ""
                    raise VaultError(f"{what} did not arrive within {timeout_s:g} s{why}")
                self._changed.wait(min(left_s, 1.0))

    def _end(self, why: str) -> None:
        with self._changed:
            self._off = self._off or why
            self._changed.notify_all()
        self._ending.set()

    # -- the thread

    def _run(self) -> None:
        """Keep a connection to the vault until this worker ends."""
        pause_s = _FIRST_PAUSE_S
        while not self._off:
            began_s = time.monotonic()
            try:
                self._disconnect(self._serve_connection())
            except Exception as error:  # the vault may send anything, and the program must not fail
                self._disconnect(f"the connection to the vault failed: {error!r:.300}")
            if time.monotonic() - began_s > _CALM_S:
                pause_s = _FIRST_PAUSE_S
            self._ending.wait(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    def _serve_connection(self) -> str:
        """Connect and handle messages until the connection ends. Return why it ended."""
        try:
            connection = _VaultConnection(self._path, _CONNECT_S)
        except OSError as error:
            return f"no vault answers at {self._path}: {error.strerror or error}"
        with self._changed:
            self._connection = connection
        try:
            fds = [self._hashes_file.fd] if self._hashes_file is not None and self._hashes_file.is_ours else []
            connection.send(messages.WorkerHello(rank=self.rank, generation=self.generation, run_id=self._run_id), fds)
            while not self._off and (found := connection.read()) is not None:
                message, fds = found
                try:
                    self._handle(message, fds)
                finally:
                    for fd in fds:
                        os.close(fd)
            return "the vault is gone (it closed the connection)"
        finally:
            self._close_connection()

    def _close_connection(self) -> None:
        with self._changed:
            connection, self._connection = self._connection, None
            if connection is not None:
                connection.close()

    def _disconnect(self, why: str) -> None:
        """Forget the vault. If it has died, return its memory to the system once this worker no longer writes to it."""
        with self._changed:
            self._disconnected = why
            self._grant, self._insisted_step = None, -1
            left, self._slots = self._slots, {}
            self._changed.notify_all()
        end_s = time.monotonic() + _LEFT_S
        while left and not self._off and time.monotonic() < end_s:
            if self._writing is None and has_ended(self._pid):
                break
            self._ending.wait(_FIRST_PAUSE_S)
        for part in left.values() if self._writing is None else ():
            give_back(part.view, self._pid)

    def _handle(self, message: messages.Message, fds: list[int]) -> None:
        match message:
            case messages.WorkerWelcome():
                self._pid = message.pid
                self._take_step_hashes(fds[0])
            case messages.SlotMemory():
                self._map_slot(message, fds)
            case messages.RoundLimit():
                self.round_s = max(self.round_s, message.round_s)
            case messages.GrantSlot():
                self._grant = Grant(
                    slot=message.slot,
                    number=message.number,
                    shared=self._slots[message.slot, "shared"].view if message.stores_shared else _NO_MEMORY,
                    own=self._slots[message.slot, "own"].view,
                    stores_shared=message.stores_shared,
                    wants_checksum=message.wants_checksum,
                )
            case messages.Schedule(steps=steps):
                self._gate, self.soon = steps.not_before, steps.extra_step
                self.interval = steps.interval or self.interval  # a new vault sends 0 until it knows
                self.replay_interval = steps.replay_interval or self.replay_interval
            case messages.ClientRefused():
                self._end(message.why)
            case messages.Flushed():
                self._flushed_step = message.step
            case messages.Opened():
                self._opened = message if message.step == self._insisted_step else self._opened
            case messages.Loading():
                with self._changed:
                    self._loadings += 1
                    self._changed.notify_all()
            case messages.Found():
                self.round_s = max(self.round_s, round_limit_s(message.bytes))
                self._found = message
                self._restored = Restored(
                    step=message.step,
                    origin=message.origin,
                    source=message.source,
                    shared=map_readonly(fds[0], message.shared_length),
                    own=map_readonly(fds[1], message.own_length),
                    bytes=message.bytes,
                    fetch_ms=message.fetch_ms,
                )
                self._answer("restored")
            case messages.NotFound():
                self._answer(message.why or "nothing")
            case _:
                raise RecordError(f"the vault sent {message!r:.100} to a worker")

    def _map_slot(self, message: messages.SlotMemory, fds: list[int]) -> None:
        slots = {place: part for place, part in self._slots.items() if place[0] != message.slot}
        lengths = {"shared": message.shared_bytes, "own": message.own_bytes}
        for name, fd in zip([name for name in lengths if lengths[name]], fds, strict=True):
            slots[message.slot, name] = map_part(fd, lengths[name], self._slots.get((message.slot, name)))
        self._slots = slots

    def _answer(self, answer: str) -> None:
        with self._changed:
            self._awaits = False
            self._restore_answer = answer
            self._changed.notify_all()

    def _take_step_hashes(self, fd: int) -> None:
        """Map the step hashes, which completes the handshake, and repeat the requests that the vault may not know."""
        if self._hashes_file is None:
            self._step_hashes = map_writable(fd, STEP_HASHES_BYTES, touch=False)
            self._hashes_file = Descriptor(os.dup(fd))
        elif not self._hashes_file.is_same(fd):
            self._end("the new vault could not take over the step hashes of this rank")
            return
        with self._changed:
            self._disconnected = ""
            self._changed.notify_all()
        if self._wanted is not None:
            self._send_or_skip(self._wanted)
        if self._paced is not None:
            self._send_or_skip(self._paced)
        if self._awaits:
            self._send_or_skip(messages.Await())

    def _forget(self) -> None:
        """Drop the connection in a forked child, since it belongs to the parent."""
        self._off = "a forked process has no vault"
        self._changed = threading.Condition()
        self._close_connection()
        if self._hashes_file is not None:
            self._hashes_file.close()


class NoVault(WorkerVault):
    """The client of a worker whose state is not kept. It never connects, grants no memory and drops all reports."""

    def __init__(self) -> None:
        super().__init__(Path(), rank=0, generation=0, run_id="")
        self._step_hashes = memoryview(mmap.mmap(-1, STEP_HASHES_BYTES))
        self._pid = os.getpid()

    def poll_grant(self, step: int | None = None) -> Grant | None:
        return None


_live: weakref.WeakSet[WorkerVault] = weakref.WeakSet()


def _after_fork() -> None:
    for vault in list(_live):
        vault._forget()


os.register_at_fork(after_in_child=_after_fork)


class _VaultConnection:
    """One connection to the vault. Sending never waits, and one thread reads."""

    def __init__(self, path: Path, timeout_s: float) -> None:
        """Connect to the vault at ``path``. Raises OSError if no vault listens there."""
        self._sock = unix.connect(path, timeout_s)
        self._sock.settimeout(None)
        self._file = Descriptor(self._sock.fileno())
        self._reader = MessageReader(self._sock)

    def send(self, message: messages.Message, fds: Sequence[int] = ()) -> None:
        """Send a message without waiting. Raises VaultAway if the vault does not take it; then close the connection."""
        data = pack(message, len(fds))
        flags = socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
        try:
            sent = socket.send_fds(self._sock, [data], list(fds), flags) if fds else self._sock.send(data, flags)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise VaultAway(f"the vault is gone ({error.strerror or error})") from error
        if sent < len(data):
            self.shut_down()
            raise VaultAway("the vault does not read its messages: it hangs or was stopped")

    def read(self) -> tuple[messages.Message, list[int]] | None:
        """Wait for the next message and its descriptors. Return None at the end. Raises RecordError or OSError."""
        return self._reader.read()

    def shut_down(self) -> None:
        """End the connection, so that the reader stops waiting. Any thread."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Free the socket. Call it when no thread reads any more."""
        self._reader.close()
        self._sock.detach()
        self._file.close()
