"""The agent's client for its vault process: start or adopt it, send requests, receive events.

Rules:

1. If a vault of the same run and node still runs, it is adopted with everything it holds. A vault of another run or
   node is left alone.
2. Every call returns in bounded time, with an answer or a ``VaultError``. If the vault is dead, it fails at once.
3. The vault's events (``vault_events``) are passed to ``on_event``, from a thread of this module.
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
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import psutil
import xxhash

from lmres.errors import RecordError, VaultError
from lmres.gemini import vault_events
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import SnapshotInfo
from lmres.gemini.protocol.messages import Assignment, RestoreRequest, VaultOptions
from lmres.gemini.wire import unix
from lmres.gemini.wire.channel import MessageReader, pack, read_message
from lmres.system import oom_score
from lmres.system.daemon import start_detached
from lmres.system.storage_url import is_url

log = logging.getLogger("lmres")

SOCKET_NAME = "vault.sock"
LOG_NAME = "vault.log"
START_TIMEOUT_S = 20.0
REQUEST_TIMEOUT_S = 10.0
STATUS_TIMEOUT_S = 4.0
FREEZE_TIMEOUT_S = 30.0
SHUTDOWN_TIMEOUT_S = 5.0

EventHandler = Callable[[vault_events.VaultEvent], None]


class Vault:
    """The agent's connection to its running vault. Calls may come from any thread."""

    def __init__(
        self,
        path: Path,
        options: VaultOptions,
        process: subprocess.Popen[bytes] | None,
        on_event: EventHandler,
        timeout_s: float,
    ) -> None:
        """Connect to the vault at this path. Raises OSError or RecordError if none of this run and node is there."""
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

        # The reading thread may wait forever, but a writer must not. So only sending has a timeout.
        self._sock.settimeout(None)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("@ll", int(REQUEST_TIMEOUT_S), 0))

        self.pid = welcome.pid
        self.address = welcome.address
        self.port = welcome.port
        self.adopted = process is None
        self.last_inventory = messages.FrozenInventory(copies=(), ever=False, problem="")
        """The last answer to ``freeze`` or ``snapshots``."""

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
        """Adopt the running vault, or start a new one. Raises VaultError if neither works."""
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
        """Set the task of a generation. If there is something to restore, ``prepare`` comes first."""
        self._call(messages.Assign(assignment))

    def freeze(self, generation: int, *, lists_all: bool = True) -> tuple[SnapshotInfo, ...]:
        """Stop captures until the next ``assign``. Return all snapshots in memory and in files.

        Without ``lists_all``, only the newest files of the vault's own ranks are among them.
        """
        return self._record_inventory(self._call(messages.FreezeSnapshots(generation, lists_all), FREEZE_TIMEOUT_S))

    def snapshots(self) -> tuple[SnapshotInfo, ...]:
        """Return all snapshots in memory, and in files as far as they are listed."""
        return self._record_inventory(self._call(messages.GetSnapshots()))

    def _record_inventory(self, result: messages.CommandResult) -> tuple[SnapshotInfo, ...]:
        if not isinstance(result, messages.FrozenInventory):
            raise VaultError(f"expected a list of snapshots from the vault, received {result!r:.80}")
        self.last_inventory = result
        return result.copies

    def prepare(self, request: RestoreRequest) -> None:
        """Start to load the snapshots to restore, and return at once. Events report the result."""
        self._call(messages.Load(request))

    def save(self, command: messages.SaveSnapshots) -> None:
        """Start to write snapshots to files, or to wait for copies on other hosts. ``SaveFinished`` follows."""
        self._call(command)

    def set_aside(self, command: messages.SetAside | messages.Rescue) -> None:
        """Start to write a state that the run gives up. Call it before ``prepare`` and ``assign`` drop that state."""
        self._call(command)

    def set_memory_limit(self, fraction: float) -> None:
        """Change how much of the host's memory the vault may use. This applies from the next request for memory on."""
        self._call(messages.SetMemoryLimit(fraction))

    def status(self) -> dict[str, Any]:
        """Return the vault's status. Raises VaultError if the process does not work.

        It is asked twice: if the whole host was frozen, the first timeout has passed when the host wakes up.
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
        """Kill a process that hangs or is stopped. ``VaultDied`` follows as usual, with ``why`` as the reason."""
        if self.alive:  # connected, so the process id still belongs to the vault
            self._kill_reason = reason
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        self._thread.join(REQUEST_TIMEOUT_S)

    def shutdown(self, timeout_s: float = SHUTDOWN_TIMEOUT_S) -> None:
        """End the process and wait for it. Kill it if it does not end in time."""
        self._is_closing = True
        try:
            self._call(messages.EndVault(), timeout_s)
        except VaultError as error:
            self.kill(str(error))
        self._thread.join(timeout_s)

        if self._process is not None:
            try:
                self._process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                self._process.kill()
                with contextlib.suppress(subprocess.TimeoutExpired):  # it may wait for a disk that does not answer
                    self._process.wait(timeout_s)
        self.disconnect()

    def disconnect(self) -> None:
        """Disconnect without ending the vault. It runs on until an agent connects again or its linger time is over."""
        self._is_closing = True
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._thread.join(5.0)
        self._sock.close()
        self._reader.close()

    def _call(self, command: messages.VaultCommand, timeout_s: float = REQUEST_TIMEOUT_S) -> messages.CommandResult:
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
                self._thread.join(1.0)  # it sees the same error and marks the vault as gone
                problem = "is gone"
            else:
                problem = "is not reading its messages"
            raise VaultError(f"the vault (process {self.pid}) {problem}: {error.strerror or error}") from error

        with self._changed:
            self._changed.wait_for(lambda: request_id in self._results or self._disconnect_reason, timeout_s)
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
            self._disconnect_reason = f"the vault (process {self.pid}) is gone: {self._kill_reason or reason}"
            self._changed.notify_all()
        if self._is_closing:
            return

        killed_externally = False
        if self._process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(1.0)  # so that no zombie is left
            killed_externally = self._process.returncode == -signal.SIGKILL and not self._kill_reason
        self._emit(vault_events.VaultDied(reason=self._disconnect_reason, pid=self.pid, killed=killed_externally))

    def _receive_event(self, message: messages.Event) -> None:
        try:
            event = vault_events.from_message(message)
        except RecordError as error:  # closing the connection would cost the snapshots of a working vault
            log.warning("%s; the event is ignored", error)
        else:
            self._emit(event)

    def _emit(self, event: vault_events.VaultEvent) -> None:
        with contextlib.suppress(Exception):  # an error in the listener must not end this thread
            self._on_event(event)


def _last_log_line(path: Path) -> str:
    try:
        text = path.read_text(errors="replace")
    except OSError:
        return "(none)"
    _, _, last_line = text.strip().rpartition("\n")
    return last_line or "(empty)"


def _spawn(path: Path, options: VaultOptions) -> subprocess.Popen[bytes]:
    """Start the process. The socket is bound here, so that early connections wait in the listen queue."""
    try:
        listener = unix.listen(path)
        log_path = path.parent / LOG_NAME
    except OSError as error:  # its folder was removed, or the disk is full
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
