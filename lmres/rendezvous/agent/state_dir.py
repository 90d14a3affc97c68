"""The private folder of one agent, and small private files in it.

The folder holds the agent's events, sockets and logs, and the restart context, which tells workers where to resume. A
user who can write there can control the run, and the default place may be the shared temporary folder. Hence these
rules:

* The folder is created with mode 0700.
* An existing folder is accepted if it is a real folder and belongs to this user. It is then closed to other users. A
  symbolic link is refused, because its owner could redirect it.
* A folder that the system shares (sticky, or a mount point, such as ``/`` and ``/tmp``) is refused. If root runs the
  agent, it owns these folders too, and closing them would break the host.
* The checks use the opened folder, not its name, so it can not be exchanged between check and use.
* The default name is short, because the path of a Unix socket is limited to about 100 characters.
* A file is replaced atomically: a reader sees the old or the new content, never a part.

Cleaners of temporary folders may remove the folder during a run. No recovery needs a file in it, and it is made again.
"""

import contextlib
import fcntl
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

log = logging.getLogger("lmres")

_MAX_ID_CHARS: Final = 16
_LOCK_NAME: Final = "agent.lock"


class StateDir:
    """The folder of a running agent, locked for it. Any thread may call any method."""

    def __init__(self, path: Path) -> None:
        """Raises ConfigError if the folder is refused or in use."""
        self.path = prepare_state_dir(path)
        self._mutex = threading.Lock()
        self._last_error = ""
        self._lock_fds = self._acquire_locks()

    def ensure_exists(self) -> None:
        """Make the folder again if it was removed. Never raises."""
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
        """Return the descriptors that lock the folder until the agent ends, however it ends. Raises ConfigError."""
        fd = os.open(self.path / _LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(fd, 0)
            os.pwrite(fd, str(os.getpid()).encode(), 0)
        except BlockingIOError as error:
            holder = os.pread(fd, 32, 0).decode("ascii", "replace") or "unknown"
            os.close(fd)
            raise ConfigError(
                f"state_dir {self.path} is in use by a live agent on this host, pid {holder}. If both agents have the "
                "same node_id, give each its own with --rdzv-conf=node_id=NAME"
            ) from error
        except OSError:
            pass  # the file system is full or has no locks; the store also refuses a second agent

        locks = [fd]
        with contextlib.suppress(OSError):  # systemd-tmpfiles does not clean a folder that is locked itself
            dir_fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            locks.append(dir_fd)
            fcntl.flock(dir_fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return locks


def default_state_dir(*, run_id: str, node_id: str, environ: Mapping[str, str] = os.environ) -> Path:
    """Return the folder for this user, run and node, used when no ``state_dir`` is given."""
    uid = os.geteuid()
    runtime = Path(environ.get("XDG_RUNTIME_DIR", ""))
    digest = hashlib.sha256(f"{run_id}\0{node_id}".encode(errors="replace")).hexdigest()[:12]
    name = f"lmres-{uid}-{_short_name(run_id)}-{_short_name(node_id)}-{digest}"
    with contextlib.suppress(OSError):
        if runtime.is_absolute() and runtime.is_dir() and runtime.stat().st_uid == uid and os.access(runtime, os.W_OK):
            return runtime / name
    return Path(environ.get("TMPDIR") or tempfile.gettempdir()) / name


def _short_name(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9_]+", "_", text)[:_MAX_ID_CHARS]


def prepare_state_dir(path: Path) -> Path:
    """Create the folder or accept an existing one, and return its absolute path. Raises ConfigError."""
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
            # The user created this folder before. From now on it belongs to the agent, so close it to others.
            os.fchmod(dir_fd, 0o700)
        elif not os.access(path, os.W_OK | os.X_OK):
            raise _state_dir_error(path, "it is not writable", f"run: chmod 700 {path}")
    finally:
        os.close(dir_fd)
    return path


def write_private_json(path: Path, obj: Mapping[str, object]) -> None:
    """Replace the file by one JSON object, atomically, with mode 0600.

    Raises ConfigError if the folder does not exist or can not be written. Raises OSError with the path in its message
    if writing fails, for example on a full disk; the old file is then unchanged.
    """
    data = json.dumps(obj, allow_nan=False, separators=(",", ":")).encode() + b"\n"
    temp_path: str | None = None
    try:
        # mkstemp creates with mode 0600, in the same folder, so that the rename stays within one file system.
        descriptor, temp_path = tempfile.mkstemp(prefix=f".{path.name[:64]}.", suffix=".tmp", dir=path.parent)
        with open(descriptor, "wb") as file:
            file.write(data)
        Path(temp_path).replace(path)
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError) as error:
        raise ConfigError(
            f"cannot write {path}: {error.strerror}; use a file path in an existing directory that you own"
        ) from error
    except OSError as error:
        remedy = "free some disk space or use another directory"
        raise OSError(error.errno, f"cannot write {path}: {error.strerror}; {remedy}") from error
    finally:
        if temp_path is not None:
            with contextlib.suppress(OSError):  # it is gone if all went well
                Path(temp_path).unlink()


def _wrong_owner_reason(uid: int) -> str:
    return f"user {uid} owns it and this process runs as user {os.geteuid()}"


def _state_dir_error(path: Path, reason: str, remedy: str) -> ConfigError:
    return ConfigError(f"state_dir {path} is refused: {reason}; {remedy}")
