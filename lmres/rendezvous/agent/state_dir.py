"""Create and lock an agent's private state directory, and write private files.

The directory holds the agent's events, sockets and logs, and the restart context, which tells workers where to resume.
A user with write access can control the run, and the default location may be in the shared temporary directory.
Therefore:

* The directory is created with mode 0700.
* An existing directory is accepted if this user owns it, and is then made private. A symbolic link is rejected, because
  its owner could redirect it.
* A shared system directory (sticky, or a mount point, such as ``/`` and ``/tmp``) is rejected. An agent that runs as
  root owns these directories too, and making them private would break the host.
* The checks use an open descriptor instead of the path, so the directory cannot be swapped between check and use.
* The default name is short, because the path of a Unix socket is limited to about 100 characters.
* Files are replaced atomically, so a reader never sees partial content.

A temporary-file cleaner may delete the directory during a run. It is then recreated; no recovery depends on its files.
"""

import contextlib
import hashlib
import json
import logging
import os
import re
import stat
import tempfile
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from lmres.errors import ConfigError
from lmres.system.advice import option_names
from lmres.system.atomic_files import write_atomically
from lmres.system.file_locks import try_lock

log = logging.getLogger("lmres")

_MAX_ID_CHARS: Final = 16
_LOCK_NAME: Final = "agent.lock"


class StateDir:
    """The state directory of a running agent, locked against use by other agents. Thread-safe."""

    def __init__(self, path: Path) -> None:
        """Create and lock the directory. Raises ConfigError if it is unsuitable or in use."""
        self.path = prepare_state_dir(path)
        self._mutex = threading.Lock()
        self._last_error = ""
        self._lock_fds = self._acquire_locks()

    def ensure_exists(self) -> None:
        """Recreate and relock the directory if it was deleted. Never raises."""
        with self._mutex:
            lock_file_fd, *_ = self._lock_fds
            with contextlib.suppress(OSError):
                if os.path.samestat(os.fstat(lock_file_fd), (self.path / _LOCK_NAME).stat()):
                    return

            old_locks = self._lock_fds
            try:
                prepare_state_dir(self.path)
                self._lock_fds = self._acquire_locks()
            except (ConfigError, OSError) as error:
                if str(error) != self._last_error:
                    log.warning("this agent's state_dir was removed and cannot be recreated: %s", error)
                self._last_error = str(error)
                return

            for descriptor in old_locks:
                os.close(descriptor)
            self._last_error = ""
            log.warning("files in %s were removed, and earlier events may be lost; training continues", self.path)

    def _acquire_locks(self) -> list[int]:
        """Lock the directory, and return the descriptors that hold the locks until this process exits or is killed.

        Raises:
            ConfigError: If another agent holds the lock.
        """
        fd = os.open(self.path / _LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        with contextlib.suppress(OSError):  # The file system is full or lacks locks. The store rejects a duplicate too.
            if not try_lock(fd):
                holder = os.pread(fd, 32, 0).decode("ascii", "replace") or "unknown"
                os.close(fd)
                raise ConfigError(
                    f"state_dir {self.path} is in use by a live agent on this host, pid {holder}. If both agents have"
                    f" the same node_id, give each its own: {option_names().add_conf('node_id=NAME')}"
                )
            os.ftruncate(fd, 0)
            os.pwrite(fd, str(os.getpid()).encode(), 0)

        locks = [fd]
        with contextlib.suppress(OSError):  # systemd-tmpfiles skips a directory that is itself locked.
            dir_fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            locks.append(dir_fd)
            try_lock(dir_fd, shared=True)
        return locks


def default_state_dir(*, run_id: str, node_id: str, environ: Mapping[str, str] = os.environ) -> Path:
    """Return the default ``state_dir``, which is unique to this user, run and node."""
    uid = os.geteuid()
    runtime = Path(environ.get("XDG_RUNTIME_DIR", ""))
    digest = hashlib.sha256(f"{run_id}\0{node_id}".encode(errors="replace")).hexdigest()[:12]
    name = f"lmres-{uid}-{_short_name(run_id)}-{_short_name(node_id)}-{digest}"
    with contextlib.suppress(OSError):
        if runtime.is_absolute() and runtime.is_dir() and runtime.stat().st_uid == uid and os.access(runtime, os.W_OK):
            return runtime / name
    # A job may inherit a TMPDIR that exists only on the login node. Like torchrun, ``tempfile`` then finds another one.
    temp_dir = environ.get("TMPDIR", "")
    if not os.access(temp_dir, os.W_OK | os.X_OK) or not Path(temp_dir).is_dir():
        temp_dir = tempfile.gettempdir()
    return Path(temp_dir) / name


def _short_name(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9_]+", "_", text)[:_MAX_ID_CHARS]


def prepare_state_dir(path: Path) -> Path:
    """Create or validate a private directory, and return its absolute path. Raises ConfigError if it is unsuitable."""
    path = path.expanduser().absolute()
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            path.mkdir(mode=0o700)
        dir_fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError as error:
        if path.is_symlink():
            raise _state_dir_error(path, "it is a symbolic link", "use the directory it points to") from error
        if path.exists() and not path.is_dir():
            raise _state_dir_error(path, "it is not a directory", "remove it or use another directory") from error
        if path.is_dir() and path.stat().st_uid != os.geteuid():
            raise _state_dir_error(
                path, _wrong_owner_reason(path.stat().st_uid), "use a directory that you own"
            ) from error
        reason = error.strerror or str(error)
        raise _state_dir_error(
            path, f"it cannot be created or opened ({reason})", "use a writable directory"
        ) from error

    try:
        dir_stat = os.fstat(dir_fd)
        if dir_stat.st_uid != os.geteuid():
            raise _state_dir_error(path, _wrong_owner_reason(dir_stat.st_uid), "use a directory that you own")
        if stat.S_IMODE(dir_stat.st_mode) & 0o077:
            if dir_stat.st_mode & stat.S_ISVTX or path.is_mount():
                raise _state_dir_error(path, "it is a shared system directory", "use a subdirectory of it")
            # The agent takes over a directory that the user created, so revoke the access of other users.
            os.fchmod(dir_fd, 0o700)
        elif not os.access(path, os.W_OK | os.X_OK):
            raise _state_dir_error(path, "it is not writable", f"run: chmod 700 {path}")
    finally:
        os.close(dir_fd)
    return path


def write_private_json(path: Path, obj: Mapping[str, object]) -> None:
    """Atomically write a JSON object to a file with mode 0600.

    Raises:
        ConfigError: If the directory does not exist or is not writable.
        OSError: If the write fails, for example on a full disk. The message names the path. The old file is unchanged.
    """
    data = json.dumps(obj, allow_nan=False, separators=(",", ":")).encode() + b"\n"
    try:
        write_atomically(path, data)
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError) as error:
        raise ConfigError(
            f"cannot write {path}: {error.strerror}; use a file path in an existing directory that you own"
        ) from error
    except OSError as error:
        remedy = "free some disk space or use another directory"
        raise OSError(error.errno, f"cannot write {path}: {error.strerror}; {remedy}") from error


def _wrong_owner_reason(uid: int) -> str:
    return f"user {uid} owns it and this process runs as user {os.geteuid()}"


def _state_dir_error(path: Path, reason: str, remedy: str) -> ConfigError:
    return ConfigError(f"state_dir {path} is refused: {reason}; {remedy}")
