"""Keep the secrets that lmres creates for runs without a ``secret_file``.

Each user has one secret, in the first usable directory of ``_private_dirs``. None of these directories is removed at a
logout, except the last. Hosts that share a home therefore share the secret. Hosts that share only a checkpoint
directory use a secret in that directory, and each host links to it from the private directory, where commands find it.
"""

import contextlib
import hashlib
import os
import stat
import uuid
from collections.abc import Iterator
from pathlib import Path

import psutil

from lmres.errors import ConfigError
from lmres.system.auth import Secret, make_secret, read_secret

NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "lustre", "gpfs", "beegfs", "ceph", "wekafs", "panfs"})
MAX_LINKS = 16
_SECRET_NAME = "secret"
_LINK_PREFIX = "shared-secret-"


def _private_dirs() -> Iterator[Path]:
    """Yield the possible locations of this user's secret, in order of preference."""
    uid = os.geteuid()
    state_home = os.environ.get("XDG_STATE_HOME", "")
    if state_home.startswith("/"):
        yield Path(state_home, "lmres")

    home = Path(os.path.expanduser("~"))  # noqa: PTH111 (never raises)
    with contextlib.suppress(OSError):
        home_stat = home.stat()
        # Containers often have no home, or use / or /tmp for it.
        if home.is_absolute() and home_stat.st_uid == uid and not home_stat.st_mode & stat.S_IWOTH:
            yield home / ".local" / "state" / "lmres"

    # TMPDIR comes late because schedulers set it for each job, so the user's other shells would not find the secret.
    for parent in ("/var/tmp", "/tmp", os.environ.get("TMPDIR", ""), "/dev/shm"):
        if parent.startswith("/"):
            yield Path(parent, f".lmres-{uid}")


def _is_private(directory: Path) -> bool:
    """Return whether this is a real directory that only this user can enter."""
    try:
        status = directory.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o077


def _make_private(directory: Path) -> bool:
    with contextlib.suppress(OSError):
        directory.mkdir(mode=0o700, parents=True)
    return _is_private(directory)


def _is_usable(path: Path) -> bool:
    try:
        return read_secret(str(path)) is not None
    except ConfigError:
        return False


def user_secret_file() -> str:
    """Return the path of this user's secret, which is created on first use. Raises ConfigError if that fails."""
    directories = list(_private_dirs())
    for directory in directories:
        if _make_private(directory) and share_secret(directory / _SECRET_NAME):
            return str(directory / _SECRET_NAME)
    raise ConfigError(
        f"cannot keep a secret in any of {', '.join(map(str, directories))}. Set XDG_STATE_HOME to a writable "
        "directory, or add secret_file=FILE to --rdzv-conf (see lmres secret), or secret_file=none to run without one"
    )


def known_secret_files() -> list[str]:
    """Return the secrets that this user's runs on this host may have. Nothing is created."""
    directories = [directory for directory in _private_dirs() if _is_private(directory)]
    own = [directory / _SECRET_NAME for directory in directories]
    linked = [link for directory in directories for link in _links_in(directory)]
    return [str(path) for path in (*own, *linked) if _is_usable(path)]


def link_shared_secret(path: str) -> None:
    """Let this user's commands find a secret outside the private directory. If that fails, they need the option."""
    directory = Path(user_secret_file()).parent
    if Path(path).parent == directory:
        return
    link = directory / f"{_LINK_PREFIX}{hashlib.sha256(os.fsencode(path)).hexdigest()[:16]}"
    with contextlib.suppress(OSError):
        link.unlink(missing_ok=True)
        link.symlink_to(path)
        for old_link in _links_in(directory)[MAX_LINKS:]:
            old_link.unlink()


def _links_in(directory: Path) -> list[Path]:
    """Return the links to shared secrets, newest first."""
    try:
        return sorted(directory.glob(f"{_LINK_PREFIX}*"), key=lambda link: -link.lstat().st_mtime)
    except OSError:  # another agent is replacing a link
        return sorted(directory.glob(f"{_LINK_PREFIX}*"))


def restore_user_secret(path: str | None, secret: Secret | None) -> None:
    """Write a run's secret again if it is this user's, and a cleaner of temporary files has deleted it."""
    if path is None or secret is None or os.path.lexists(path):
        return
    directory = Path(path).parent
    if directory in _private_dirs() and _make_private(directory):
        share_secret(Path(path), secret)


def shared_secret_path(directory: str | Path) -> Path:
    """Return where this user's secret is in a directory that several hosts and users may share."""
    return Path(directory, f".lmres-secret-{os.geteuid()}")


def share_secret(path: Path, secret: Secret | None = None) -> bool:
    """Create a secret file unless another process already has, and return whether the file is usable.

    Args:
        path: The file.
        secret: The content for a new file. It is random by default.
    """
    if not os.path.lexists(path):
        temp_path = path.with_name(f"{path.name}.{uuid.uuid4().hex}")
        with contextlib.suppress(OSError, ConfigError):  # the file may exist despite the error
            path.parent.mkdir(parents=True, exist_ok=True)
            make_secret(temp_path, secret)
            if _is_usable(temp_path):  # some file systems ignore the mode
                os.link(temp_path, path)  # atomic, so other processes never see a partial file
        with contextlib.suppress(OSError):
            temp_path.unlink()
    return _is_usable(path)


def is_on_network_file_system(path: str | Path) -> bool:
    """Return whether a path is on a type of file system that all hosts of a cluster normally share."""
    real_path = Path(os.path.realpath(path))
    mounts = [mount for mount in psutil.disk_partitions(all=True) if real_path.is_relative_to(mount.mountpoint)]
    innermost = max((mount.mountpoint for mount in mounts), default="")
    return any(mount.mountpoint == innermost and mount.fstype in NETWORK_FILE_SYSTEMS for mount in mounts)
