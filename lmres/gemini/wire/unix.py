"""Unix sockets at paths of any length. Longer paths than 107 bytes go through a descriptor of their folder.

A socket's file may be removed during a run, by a cleaner of temporary folders or at a logout. So each path has a second
address, in Linux's abstract namespace, which needs no file. Any user can use such an address, so both ends check the
user at the other end.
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
    """Connect to the socket of this user at this path, or else at its second address. Raises OSError."""
    try:
        return _connect(lambda sock: _with_short_path(path, sock.connect), timeout_s)
    except (FileNotFoundError, NotADirectoryError, PermissionError, ConnectionRefusedError):
        with contextlib.suppress(OSError):  # the error about the path says more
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
    """Listen at this path, for processes of this user only. An old socket file is replaced. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as sock:
        path.unlink(missing_ok=True)
        _with_short_path(path, sock.bind)
        path.chmod(0o600)
        sock.listen()
        return sock.dup()


def listen_abstract(path: Path) -> socket.socket:
    """Listen at the second address of this path. The caller must check the user of each ``peer``. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(_abstract_address(path))
        sock.listen()
        return sock.dup()


def _abstract_address(path: Path) -> bytes:
    """Containers that share a network have different files at the same path, so their mounts are part of it."""
    mount_namespace = Path("/proc/self/ns/mnt").readlink()
    identity = os.fsencode(f"{os.geteuid()} {mount_namespace} {path}")
    return b"\0lmres-" + hashlib.sha256(identity).hexdigest()[:32].encode()


def peer_credentials(sock: socket.socket) -> tuple[int, int]:
    """Return the process id and user id at the other end."""
    size = struct.calcsize("3i")
    pid, uid, _ = struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size))
    return pid, uid


def _with_short_path(path: Path, operation: Callable[[str], None]) -> None:
    if len(os.fsencode(path)) <= _MAX_PATH_BYTES:
        operation(str(path))
        return
    directory_fd = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        operation(f"/proc/self/fd/{directory_fd}/{path.name}")
    finally:
        os.close(directory_fd)
