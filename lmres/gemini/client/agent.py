"""The agent's client for its vault: start or adopt the process, send commands and receive events.

1. A running vault of the same run and node is adopted with all its snapshots. A vault of another run or node is left
   untouched.
2. Every call returns or raises ``VaultError`` within a bounded time. Calls to a dead vault fail immediately.
3. A background thread passes the vault's events (see ``vault_events``) to ``on_event``.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import psutil
import xxhash

from lmres.errors import RecordError, VaultError
from lmres.gemini import vault_events
from lmres.gemini.client.mapped import has_exited
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import SnapshotInfo
from lmres.gemini.protocol.messages import Assignment, RestoreRequest, VaultOptions
from lmres.gemini.wire import unix
from lmres.gemini.wire.channel import MessageReader, pack, read_message
from lmres.system import oom_score
from lmres.system.daemon import start_detached
from lmres.system.process_memory import host_shared_bytes
from lmres.system.storage_url import is_url
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

SOCKET_NAME = "vault.sock"
LOG_NAME = "vault.log"
START_TIMEOUT_S = 20.0
REQUEST_TIMEOUT_S = 10.0
STATUS_TIMEOUT_S = 4.0
FREEZE_TIMEOUT_S = 30.0
SHUTDOWN_TIMEOUT_S = 5.0
MIN_FREED_BYTES_PER_S = 32 << 20
"""An exiting vault counts as stuck below this rate. One thread frees about a hundred times as much."""
_EXIT_POLL_S = 0.005

EventHandler = Callable[[vault_events.VaultEvent], None]


class Vault:
    """The agent's thread-safe connection to its vault process. Use ``Vault.start`` to create one.

    Args:
        path: The vault's Unix socket.
        options: The settings to send to the vault.
        process: The vault process if this agent spawned it, or None when adopting a running vault.
        on_event: Called on the reader thread with each vault event.
        timeout_s: The timeout for connecting and for the handshake.

    Raises:
        OSError: If the connection fails.
        RecordError: If the handshake fails, for example because the vault belongs to another run or node.
    """

    def __init__(
        self,
        path: Path,
        options: VaultOptions,
        process: subprocess.Popen[bytes] | None,
        on_event: EventHandler,
        timeout_s: float,
    ) -> None:
        self._sock = unix.connect(path, timeout_s)
        self._reader = MessageReader(self._sock)
        try:
            self._sock.sendall(pack(messages.AgentHello(options)))
            welcome = read_message(self._sock.recv, messages.MAX_MESSAGE_BYTES)
            if not isinstance(welcome, messages.AgentWelcome):
                raise RecordError(f"expected a handshake reply from the vault, received {welcome!r:.200}")
        except BaseException:
            self._sock.close()
            raise

        # The reader thread may block indefinitely, but callers must not, so only sends have a timeout.
        self._sock.settimeout(None)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("@ll", int(REQUEST_TIMEOUT_S), 0))

        self.pid = welcome.pid
        self.address = welcome.address
        self.port = welcome.port
        self.adopted = process is None
        self.last_inventory = messages.FrozenInventory(copies=(), ever=False, problem="")
        """The vault's full response to the latest ``freeze`` or ``snapshots`` call."""

        self._process = process
        self._on_event = on_event
        self._send_lock = threading.Lock()
        self._changed = threading.Condition()
        self._results: dict[int, messages.CommandResult] = {}
        self._last_request_id = 0
        self._disconnect_reason = ""
        self._kill_reason = ""
        self._is_closing = False

        self._thread = threading.Thread(target=self._read_messages, name="lmres-vault-agent", daemon=True)
        self._thread.start()

    @classmethod
    def start(cls, options: VaultOptions, *, state_dir: Path, on_event: EventHandler) -> Vault:
        """Adopt the vault whose socket is in ``state_dir``, or spawn a new vault. Raise VaultError if both fail."""
        path = state_dir / SOCKET_NAME
        with contextlib.suppress(OSError, RecordError):
            return cls(path, options, None, on_event, REQUEST_TIMEOUT_S)

        process = _spawn(path, options)
        try:
            return cls(path, options, process, on_event, START_TIMEOUT_S)
        except (OSError, RecordError) as error:
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(5.0)
            last_line = _last_log_line(state_dir / LOG_NAME)
            raise VaultError(f"the vault did not start ({error}); the last line of its log: {last_line}") from error

    def assign(self, assignment: Assignment) -> None:
        """Give the vault its role in a generation. If the generation restores a snapshot, call ``prepare`` first."""
        self._call(messages.Assign(assignment))

    def freeze(self, generation: int, *, lists_all: bool = True) -> tuple[SnapshotInfo, ...]:
        """Stop captures until the next ``assign``, and return the vault's snapshots and checkpoints.

        If ``lists_all`` is False, the checkpoints are limited to the newest ones of the vault's local ranks.
        """
        return self._record_inventory(self._call(messages.FreezeSnapshots(generation, lists_all), FREEZE_TIMEOUT_S))

    def snapshots(self) -> tuple[SnapshotInfo, ...]:
        """Return the snapshots in memory and the checkpoints that the vault has found so far, without freezing it."""
        return self._record_inventory(self._call(messages.GetSnapshots()))

    def _record_inventory(self, result: messages.CommandResult) -> tuple[SnapshotInfo, ...]:
        if not isinstance(result, messages.FrozenInventory):
            raise VaultError(f"expected a list of snapshots from the vault, received {result!r:.80}")
        self.last_inventory = result
        return result.copies

    def prepare(self, request: RestoreRequest) -> None:
        """Start loading the snapshots that the workers will restore. The result is reported later, through events."""
        self._call(messages.Load(request))

    def save(self, command: messages.SaveSnapshots) -> None:
        """Start saving snapshots before this node exits. A ``SaveFinished`` event reports the result.

        The vault writes a checkpoint, or waits for peer copies if there is no checkpoint directory.
        """
        self._call(command)

    def write_checkpoint(self, step: int) -> None:
        """Have the group write a checkpoint of its first safe step from ``step`` on, if this vault coordinates it."""
        self._call(messages.WriteCheckpoint(step))

    def set_aside(self, command: messages.SetAside | messages.Rescue) -> None:
        """Start writing a checkpoint of a state that the run is about to discard.

        Call this method before ``prepare`` and ``assign``, which drop that state from memory.
        """
        self._call(command)

    def set_memory_limit(self, fraction: float) -> None:
        """Set the fraction of host memory that the vault may use, starting with its next allocation."""
        self._call(messages.SetMemoryLimit(fraction))

    def status(self) -> dict[str, Any]:
        """Return the vault's status fields, or raise VaultError if the vault is dead or unresponsive.

        The request is retried once. If the whole host was suspended, the first attempt times out as soon as it resumes.
        """
        try:
            status = self._call(messages.GetStatus(), STATUS_TIMEOUT_S)
        except VaultError:
            status = self._call(messages.GetStatus(), STATUS_TIMEOUT_S)
        if not isinstance(status, messages.Status):
            raise VaultError(f"the vault sent an invalid status: {status!r:.80}")
        return status.fields

    @property
    def alive(self) -> bool:
        return not self._disconnect_reason

    def kill(self, reason: str) -> None:
        """Kill a hung or suspended vault process. The usual ``VaultDied`` event follows and includes ``reason``."""
        if self.alive:  # while the connection is open, the pid still belongs to the vault
            self._kill_reason = reason
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        self._thread.join(REQUEST_TIMEOUT_S)

    def shutdown(self, timeout_s: float = SHUTDOWN_TIMEOUT_S) -> None:
        """Ask the vault process to exit and wait for it. Kill the process if it makes no progress in time."""
        self._is_closing = True
        try:
            self._call(messages.EndVault(), timeout_s)
        except VaultError as error:
            self.kill(str(error))
        self._thread.join(timeout_s)

        if not self._wait_for_exit(timeout_s) and self._process is not None:
            self._process.kill()
            self._wait_for_exit(timeout_s)  # the vault may be stuck on an unresponsive disk
        self.disconnect()

    def _wait_for_exit(self, stall_s: float) -> bool:
        """Wait for as long as the host's shared memory shrinks. Return whether the vault process has exited.

        Freeing a terabyte can take minutes. Slurm drains a node on which a process outlasts its job step by one.
        """
        shared_bytes = host_shared_bytes()
        deadline_s = time.monotonic() + stall_s
        while not self._has_exited():
            if time.monotonic() > deadline_s:
                previous_bytes, shared_bytes = shared_bytes, host_shared_bytes()
                if previous_bytes - shared_bytes < MIN_FREED_BYTES_PER_S * stall_s:
                    return False
                deadline_s = time.monotonic() + stall_s
            time.sleep(_EXIT_POLL_S)
        return True

    def _has_exited(self) -> bool:
        if self._process is not None:
            return self._process.poll() is not None
        return has_exited(self.pid)

    def disconnect(self) -> None:
        """Close the connection but leave the vault running, so that an agent can adopt it within its linger time."""
        self._is_closing = True
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._thread.join(5.0)
        self._sock.close()
        self._reader.close()

    def _call(self, command: messages.VaultCommand, timeout_s: float = REQUEST_TIMEOUT_S) -> messages.CommandResult:
        """Send a command and wait for its result. Raise VaultError on a refusal, a timeout or a lost connection."""
        request_name = type(command).__name__
        with self._changed:
            self._last_request_id += 1
            request_id = self._last_request_id

        try:
            with self._send_lock:
                if self._disconnect_reason:
                    raise VaultError(self._disconnect_reason)
                self._sock.sendall(pack(messages.Request(id=request_id, order=command)))
        except OSError as error:
            if isinstance(error, ConnectionError):
                self._thread.join(1.0)  # let the reader thread see the error and mark the vault as dead
                problem = "is gone"
            else:
                problem = "is not reading its messages"
            raise VaultError(f"the vault (process {self.pid}) {problem}: {error.strerror or error}") from error

        def has_outcome() -> bool:
            return request_id in self._results or bool(self._disconnect_reason)

        with self._changed:
            TimeLimit(timeout_s).wait(lambda tick_s: self._changed.wait_for(has_outcome, tick_s))
            if request_id not in self._results:
                if self._disconnect_reason:
                    raise VaultError(self._disconnect_reason)
                raise VaultError(
                    f"the vault (process {self.pid}) did not answer the {request_name} request within {timeout_s:g} s"
                )
            result = self._results.pop(request_id)

        if isinstance(result, messages.ClientRefused):
            raise VaultError(f"the vault refused the {request_name} request: {result.why}")
        return result

    def _read_messages(self) -> None:
        """Dispatch responses and events on the reader thread. Emit ``VaultDied`` after an unexpected disconnect."""
        reason = "it closed the connection"
        try:
            while (received := self._reader.read()) is not None:
                message, _ = received
                if isinstance(message, messages.CommandResponse):
                    with self._changed:
                        self._results[message.id] = message.result
                        self._changed.notify_all()
                elif isinstance(message, messages.Event):
                    self._receive_event(message)
        except (OSError, RecordError, ValueError) as error:
            reason = str(error)

        with self._changed:
            self._disconnect_reason = f"the snapshot process (pid {self.pid}) is gone: {self._kill_reason or reason}"
            self._changed.notify_all()
        if self._is_closing:
            return

        killed_externally = False
        if self._process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(1.0)  # reap the zombie
            killed_externally = self._process.returncode == -signal.SIGKILL and not self._kill_reason
        self._emit(vault_events.VaultDied(reason=self._disconnect_reason, pid=self.pid, killed=killed_externally))

    def _receive_event(self, message: messages.Event) -> None:
        try:
            event = vault_events.from_message(message)
        except RecordError as error:  # disconnecting would lose the snapshots of a healthy vault
            log.warning("%s; the event is ignored", error)
        else:
            self._emit(event)

    def _emit(self, event: vault_events.VaultEvent) -> None:
        with contextlib.suppress(Exception):  # a failing handler must not kill the reader thread
            self._on_event(event)


def _last_log_line(path: Path) -> str:
    try:
        text = path.read_text(errors="replace")
    except OSError:
        return "(none)"
    _, _, last_line = text.strip().rpartition("\n")
    return last_line or "(empty)"


def _spawn(path: Path, options: VaultOptions) -> subprocess.Popen[bytes]:
    """Spawn a detached vault process. Its socket is bound first, so that early clients wait in the listen queue."""
    try:
        listener = unix.listen(path)
        log_path = path.parent / LOG_NAME
    except OSError as error:  # the directory was deleted, or the disk is full
        try:
            listener = unix.listen_abstract(path)
            log_path = Path(os.devnull)
        except OSError:
            raise VaultError(f"the vault's socket {path} cannot be created: {error.strerror or error}") from error

    try:
        return start_detached(
            "lmres.gemini.vault.main",
            [str(listener.fileno()), str(path), msgspec.json.encode(options).decode()],
            libraries=[msgspec, psutil, xxhash],
            listener=listener,
            log_path=log_path,
            oom_score=oom_score.VAULT_SCORE,
            inherit_sys_path=is_url(options.durable_directory),
        )
    except OSError as error:
        raise VaultError(f"the vault process cannot be started: {error}") from error
