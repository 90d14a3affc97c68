"""Run a command in a mount namespace in which its writes cannot reach the user's files.

Every writable file system gets an overlay, which reads from the real files and writes into a *layer*. Nothing is copied
until the program opens it for writing. What cannot have an overlay is read-only. ``/dev``, ``/proc`` and ``/sys`` stay
as they are. The namespace ends with its last process. Without the right to mount, it belongs to a new user namespace,
which needs Linux 5.11. See overlayfs.rst in the kernel's documentation, and mount_namespaces(7).

    python -m lmres.rehearsal.mounts LAYERS SHARED... -- [COMMAND...]
"""

import contextlib
import ctypes
import hashlib
import os
import re
import signal
import stat
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from lmres.system.linux import PR_SET_PDEATHSIG

_CLONE_NEWNS = 0x20000
_CLONE_NEWUSER = 0x10000000
_MS_RDONLY = 0x1
_MS_REMOUNT = 0x20
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_PRIVATE = 0x40000
_LOCKED_FLAGS = os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC
"""A user namespace cannot clear these. They have the same values as the flags of mount(2)."""
_KERNEL_FOLDERS = ("/dev", "/proc", "/sys")
_OVERLAY_OPTIONS = ("redirect_dir=on", "userxattr")
"""The first lets a program rename a folder that existed before, and needs root."""
_libc = ctypes.CDLL(None, use_errno=True)


def layers_in(folder: Path) -> Iterator[tuple[Path, Path]]:
    """Yield each folder that had an overlay, and the layer with the changes to it."""
    for target in sorted(folder.glob("*/target")):
        yield target.readlink(), target.with_name("upper")


def _check(result: int, action: str) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, f"{action}: {os.strerror(number)}")


def _mount(source: str, target: Path, kind: str = "", flags: int = 0, options: str = "") -> None:
    arguments = (os.fsencode(source), os.fsencode(target), kind.encode(), ctypes.c_ulong(flags), options.encode())
    _check(_libc.mount(*arguments), f"mounting on {target} failed")


def _enter_namespace() -> None:
    user = os.geteuid()
    group = os.getegid()
    if _libc.unshare(_CLONE_NEWNS):
        _check(_libc.unshare(_CLONE_NEWUSER | _CLONE_NEWNS), "creating a mount namespace failed")
        for name, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
            Path("/proc/self", name).write_text(text, encoding="ascii")
    _mount("", Path("/"), flags=_MS_REC | _MS_PRIVATE)


def _targets() -> list[Path]:
    """Return the places to protect, parents first.

    The working directory and the home have overlays of their own, because in a user namespace an overlay cannot write
    below a folder of another user. The mounts come from the kernel, because psutil prefers ``/etc/mtab``, which can be
    stale.
    """
    mount_points = (line.split()[4] for line in Path("/proc/self/mountinfo").read_bytes().splitlines())
    unescaped = (re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), each) for each in mount_points)
    targets = {Path(os.fsdecode(each)) for each in unescaped}
    targets |= {each for each in Path("/").iterdir() if not each.is_symlink()}
    targets = {each for each in targets if not any(map(each.is_relative_to, _KERNEL_FOLDERS))}
    return sorted((targets | {Path.cwd(), Path.home().resolve()}) - {Path("/")})


def _handle(path: Path) -> str:
    """Return a name that leads to the present ``path`` also after a mount has covered it."""
    return f"/proc/self/fd/{os.open(path, os.O_PATH)}"


def _overlay(source: str, target: Path, layers: str) -> None:
    layer = Path(layers, hashlib.sha256(os.fsencode(target)).hexdigest()[:16])
    if not layer.exists():  # the second job of a run continues in the layers of the first
        (layer / "work").mkdir(parents=True)
        (layer / "upper").mkdir()
        (layer / "upper").chmod(stat.S_IMODE(Path(source).stat().st_mode) | stat.S_IRWXU)
        (layer / "target").symlink_to(target)
    options = f"lowerdir={source},upperdir={layer}/upper,workdir={layer}/work,index=off,metacopy=off"
    as_root, as_user = _OVERLAY_OPTIONS
    try:
        _mount("overlay", target, "overlay", options=f"{options},{as_root}")
    except OSError:
        _mount("overlay", target, "overlay", options=f"{options},{as_user}")


def _make_read_only(target: Path) -> None:
    _mount("", target, flags=_MS_REMOUNT | _MS_BIND | _MS_RDONLY | (os.statvfs(target).f_flag & _LOCKED_FLAGS))


def protect(layers: Path, shared: Sequence[Path]) -> None:
    """Move this process into the namespace. Raises OSError if a folder would remain unprotected.

    Args:
        layers: The folder for the layers.
        shared: The folders that stay really writable.
    """
    working_directory = Path.cwd()
    _enter_namespace()
    layers_handle = _handle(layers)
    shared_handles = {folder: _handle(folder) for folder in shared}
    sources = {}
    for target in _targets():
        with contextlib.suppress(OSError):  # the program cannot reach it either
            sources[target] = _handle(target), not os.statvfs(target).f_flag & os.ST_RDONLY

    for target, (source, is_writable) in sources.items():
        if is_writable and target != Path("/run"):  # no socket can be reached through an overlay
            try:
                _overlay(source, target, layers_handle)
                continue
            except OSError:
                if target == working_directory:
                    raise
        _mount(source, target, flags=_MS_BIND | _MS_REC)
        _make_read_only(target)
    for folder, source in shared_handles.items():
        _mount(source, folder, flags=_MS_BIND | _MS_REC)
    _make_read_only(Path("/"))
    os.chdir(working_directory)


def main(arguments: Sequence[str]) -> None:
    separator = arguments.index("--")
    layers, *shared = map(Path, arguments[:separator])
    command = arguments[separator + 1 :]
    try:
        protect(layers, shared)
    except OSError as error:
        sys.exit(error.strerror)
    if command:
        _libc.prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
        os.execv(command[0], list(command))


if __name__ == "__main__":
    main(sys.argv[1:])
