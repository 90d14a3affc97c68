"""Keep the secrets that lmres creates for runs without a ``secret_file``.

Each user has one secret, in the first usable directory of ``_private_dirs``. None of these directories is removed at a
logout, except the last. Hosts that share a home therefore share the secret. Hosts that share only a checkpoint
directory use a secret in that directory. Each host of a run also keeps a copy of the run's own secret in a private
directory, for its vault and for the user's commands.
"""

import contextlib
import grp
import os
import stat
import uuid
from collections.abc import Iterable, Iterator
from pathlib import Path

import psutil

from lmres.errors import ConfigError
from lmres.system.advice import option_names
from lmres.system.auth import Secret, make_secret, read_secret

NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "lustre", "gpfs", "beegfs", "ceph", "wekafs", "panfs"})
MAX_COPIES = 32
"""The number of run secrets that a directory keeps. An agent restores its copy if that was pruned."""
_SECRET_NAME = "secret"
_COPY_PREFIX = "run-secret-"


def _private_dirs() -> Iterator[Path]:
    """Yield the possible locations of this user's secret, in order of preference."""
    yield from _home_dirs()
    yield from _host_dirs()


def _home_dirs() -> Iterator[Path]:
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


def _host_dirs() -> Iterator[Path]:
    """Yield the private directories that all shells of this user find on this host, whatever their home is."""
    # TMPDIR comes late because schedulers set it for each job, so the user's other shells would not find the secret.
    for parent in ("/var/tmp", "/tmp", os.environ.get("TMPDIR", ""), "/dev/shm"):
        if parent.startswith("/"):
            yield Path(parent, f".lmres-{os.geteuid()}")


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


def try_read_secret(path: str | Path, *, may_be_exposed: bool = False) -> Secret | None:
    """Like ``read_secret``, but return None if the file is missing or unusable."""
    try:
        return read_secret(str(path), may_be_exposed=may_be_exposed)
    except ConfigError:
        return None


def _is_usable(path: Path) -> bool:
    return try_read_secret(path) is not None


def user_secret_file() -> str:
    """Return the path of this user's secret, which is created on first use. Raises ConfigError if that fails."""
    directories = list(_private_dirs())
    for directory in directories:
        if _make_private(directory) and share_secret(directory / _SECRET_NAME):
            return str(directory / _SECRET_NAME)
    raise _no_place_error(directories)


def _no_place_error(directories: Iterable[Path]) -> ConfigError:
    return ConfigError(
        f"cannot keep a secret in any of {', '.join(map(str, directories))}. Set XDG_STATE_HOME to a writable "
        f"directory, or {option_names().add_conf('secret_file=FILE')} (see lmres secret), or secret_file=none to run "
        "without one"
    )


def secret_dirs() -> list[str]:
    """Return the directories in which this process may keep secrets."""
    return [str(directory) for directory in _private_dirs()]


def known_secret_files(other_dirs: Iterable[str] = ()) -> list[str]:
    """Return the secrets that this user's runs on this host may have. Nothing is created.

    Args:
        other_dirs: The private directories of this user's processes that have another home.
    """
    candidates = dict.fromkeys((*map(Path, other_dirs), *_private_dirs()))
    directories = [directory for directory in candidates if _is_private(directory)]
    own = [directory / _SECRET_NAME for directory in directories]
    copies = [copy for directory in directories for copy in _copies_in(directory)]
    return [str(path) for path in (*own, *copies) if _is_usable(path)]


def keep_run_secret(secret: Secret, *, is_for_any_home: bool = False) -> str:
    """Write a run's secret where this user's processes find it, and return the file.

    Args:
        secret: The secret.
        is_for_any_home: Whether processes of this user that have another home should find it too.

    Raises:
        ConfigError: If no private directory is writable.
    """
    name = _COPY_PREFIX + secret.digest(b"name").hex()[:16]
    directories = [*_host_dirs(), *_home_dirs()] if is_for_any_home else list(_private_dirs())
    for directory in directories:
        if _make_private(directory) and share_secret(directory / name, secret):
            for old_copy in _copies_in(directory)[MAX_COPIES:]:
                with contextlib.suppress(OSError):
                    old_copy.unlink()
            return str(directory / name)
    raise _no_place_error(directories)


def is_run_secret_copy(file: str) -> bool:
    """Return whether a file is from ``keep_run_secret``, so that someone else may know or have chosen its secret."""
    return Path(file).name.startswith(_COPY_PREFIX)


def _copies_in(directory: Path) -> list[Path]:
    """Return the copies of run secrets, newest first."""

    def age(copy: Path) -> float:
        try:
            return -copy.stat().st_mtime
        except OSError:  # another agent has pruned it
            return 0.0

    return sorted(directory.glob(_COPY_PREFIX + "?" * 16), key=age)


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


def renew_if_exposed(path: Path) -> None:
    """Replace a shared secret that other users have been able to read, so that it admits nobody to a new run."""
    if describe_other_readers(path):
        with contextlib.suppress(OSError):
            path.unlink()
        share_secret(path)


def describe_other_readers(path: str | Path) -> str:
    """Return who can read a file besides its owner, or an empty string if nobody can or the file is missing."""
    try:
        status = Path(path).stat()
    except OSError:
        return ""
    if status.st_mode & stat.S_IROTH:
        return "every user with access to its directory"
    if not status.st_mode & stat.S_IRGRP:
        return ""
    try:
        return f"the members of the group {grp.getgrgid(status.st_gid).gr_name}"
    except KeyError:
        return f"the members of the group {status.st_gid}"


def is_on_network_file_system(path: str | Path) -> bool:
    """Return whether a path is on a type of file system that all hosts of a cluster normally share."""
    real_path = Path(os.path.realpath(path))
    mounts = [mount for mount in psutil.disk_partitions(all=True) if real_path.is_relative_to(mount.mountpoint)]
    innermost = max((mount.mountpoint for mount in mounts), default="")
    return any(mount.mountpoint == innermost and mount.fstype in NETWORK_FILE_SYSTEMS for mount in mounts)
