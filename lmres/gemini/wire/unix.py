"""Unix domain sockets for the connections between a vault and its local agent and workers.

Paths may have any length. A path over 107 bytes is reached through a file descriptor of its directory.

A temp-file cleaner or a logout may delete the socket file during a run. Each path therefore has a fallback address in
Linux's abstract namespace, which needs no file. Abstract addresses are open to all users, so both ends check the peer's
user id.
"""

import contextlib
import errno
import hashlib
import os
import socket
import struct
from collections.abc import Callable
from pathlib import Path

_MAX_PATH_BYTES = 107


def connect(path: Path, timeout_s: float) -> socket.socket:
    """Connect to the Unix socket at ``path``, falling back to its abstract address.

    Raises:
        OSError: If no process of the current user accepts the connection.
    """
    try:
        return _connect(lambda sock: _with_short_path(path, sock.connect), timeout_s)
    except (FileNotFoundError, NotADirectoryError, PermissionError, ConnectionRefusedError):
        with contextlib.suppress(OSError):  # the original error is more informative
            return _connect(lambda sock: sock.connect(_abstract_address(path)), timeout_s)
        raise


def _connect(connect_socket: Callable[[socket.socket], None], timeout_s: float) -> socket.socket:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(timeout_s)
        connect_socket(sock)
        _pid, uid = peer_credentials(sock)
        if uid != os.geteuid():
            raise PermissionError(errno.EACCES, f"the socket belongs to another user (uid {uid})")
        return sock.dup()


def listen(path: Path) -> socket.socket:
    """Listen on a Unix socket that only the current user can access, replacing any existing file at ``path``.

    Raises:
        OSError: If the socket cannot be created.
    """
    with socket.socket(socket.AF_UNIX) as sock:
        path.unlink(missing_ok=True)
        _with_short_path(path, sock.bind)
        path.chmod(0o600)
        sock.listen()
        return sock.dup()


def listen_abstract(path: Path) -> socket.socket:
    """Listen on the abstract address of ``path``. The caller must check each client with ``peer_credentials``.

    Raises:
        OSError: If the address cannot be bound.
    """
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(_abstract_address(path))
        sock.listen()
        return sock.dup()


def _abstract_address(path: Path) -> bytes:
    """Derive the address in the abstract socket namespace that stands for ``path``.

    The mount namespace is included, because containers that share a network have different files at the same path.
    """
    mount_namespace = Path("/proc/self/ns/mnt").readlink()
    identity = os.fsencode(f"{os.geteuid()} {mount_namespace} {path}")
    return b"\0lmres-" + hashlib.sha256(identity).hexdigest()[:32].encode()


def peer_credentials(sock: socket.socket) -> tuple[int, int]:
    """Return the process id and user id of a Unix socket's peer."""
    size = struct.calcsize("3i")
    pid, uid, _ = struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size))
    return pid, uid


def _with_short_path(path: Path, operation: Callable[[str], None]) -> None:
    """Call ``operation`` with ``path``, or with a ``/proc/self/fd`` alias if it is too long for a socket address."""
    if len(os.fsencode(path)) <= _MAX_PATH_BYTES:
        operation(str(path))
        return
    directory_fd = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        operation(f"/proc/self/fd/{directory_fd}/{path.name}")
    finally:
        os.close(directory_fd)
