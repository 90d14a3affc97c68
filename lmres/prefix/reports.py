"""What ``lmres run`` and the processes below it tell each other. Each of those Pythons imports this module.

A process sends one report to the supervisor's socket, and gets one answer. The socket has no file, so nothing is left,
and the kernel lists it for ``lmres status``. Both ends must belong to one user.
"""

from __future__ import annotations

import json
import os
import re
import socket
from dataclasses import asdict, dataclass, field
from pathlib import Path

from lmres.gemini.wire.unix import peer_credentials
from lmres.link.environment import RUN_VARIABLE

MAX_MESSAGE_BYTES = 1 << 16
SOCKET_TIMEOUT_S = 5.0
_SOCKET_PREFIX = f"lmres-run-{os.geteuid()}-"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRequest:
    """The options of ``lmres run``. ``is_worker``: the command is the worker. ``socket``: that of the supervisor."""

    policy: str | None = None
    run_id: str | None = None
    standbys: int = 0
    checkpoints: str | None = None
    is_worker: bool = False
    socket: str = field(default_factory=lambda: _SOCKET_PREFIX + os.urandom(12).hex())

    def encode(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_env(cls) -> RunRequest:
        return cls(**json.loads(os.environ[RUN_VARIABLE]))


@dataclass(frozen=True, slots=True)
class LocalRun:
    """A run that ``lmres run`` has started on this host. ``folders``: its ``context_dirs``."""

    endpoint: str
    run_id: str
    conf: dict[str, str]
    folders: list[str]


def context_dirs() -> list[str]:
    """Return the runtime, working and temporary folder. They tell which of several runs a command means."""
    return [os.environ.get("XDG_RUNTIME_DIR", ""), os.path.realpath("/proc/self/cwd"), os.environ.get("TMPDIR", "")]


def peer_pid(connection: socket.socket) -> int:
    """Return the process at the other end. Raises PermissionError if it is another user's."""
    pid, uid = peer_credentials(connection)
    if uid != os.geteuid():
        raise PermissionError(f"process {pid} belongs to another user (uid {uid})")
    return pid


def send_to_supervisor(socket_name: str, kind: str, text: str = "") -> str | None:
    """Send a report to the supervisor with this socket, and return its answer. None: it is not on this host."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.settimeout(SOCKET_TIMEOUT_S)
        try:
            connection.connect(f"\0{socket_name}")
            peer_pid(connection)
            connection.send(f"{kind} {text}".encode())
            return connection.recv(MAX_MESSAGE_BYTES).decode()
        except OSError:
            return None


def local_runs() -> list[LocalRun]:
    """Return the runs that this user has started on this host with ``lmres run``, but not those of another
    runtime folder."""
    try:
        sockets = Path("/proc/net/unix").read_text(errors="replace")
    except OSError:
        return []

    supervisors = sorted(set(re.findall(f"@({_SOCKET_PREFIX}[0-9a-f]+)", sockets)))
    replies = (send_to_supervisor(name, "where") for name in supervisors)
    runs = [LocalRun(**json.loads(reply)) for reply in replies if reply]

    runtime_dir = context_dirs()[0]
    if not runtime_dir:
        return runs
    return [run for run in runs if run.folders[0] in ("", runtime_dir)]
