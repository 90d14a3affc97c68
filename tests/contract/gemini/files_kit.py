"""Helpers for tests with a directory that has many files, is slow, or was written by another version."""

from __future__ import annotations

import fcntl
import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import xxhash


def tree(folder: Path) -> dict[str, bytes]:
    """Return all files below the folder, with their bytes."""
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def rewrite(manifest: Path, **changed: object) -> None:
    """Change fields of a manifest, and give it the right check sum."""
    fields = {**json.loads(manifest.read_bytes()), **changed}
    del fields["check"]
    fields["check"] = xxhash.xxh3_64_hexdigest(json.dumps(fields, sort_keys=True).encode())
    manifest.write_text(json.dumps(fields))


def clone(folder: Path, *, step: int, ranks: str = "*") -> Path:
    """Make the folder of another step from the files of these ranks."""
    new = folder.with_name(f"step-{step:012d}-{folder.name.rpartition('-')[2]}")
    new.mkdir()
    for path in folder.glob(f"rank-{ranks}.*"):
        if path.suffix == ".json":
            (new / path.name).write_bytes(path.read_bytes())
            rewrite(new / path.name, step=step)
        else:
            (new / path.name).hardlink_to(path)
    return new


@contextmanager
def unanswered(*files: Path) -> Iterator[None]:
    """Make other processes wait when they open one of these files, by a lease. The kernel ends that after 45 s."""
    fds = [os.open(file, os.O_RDWR) for file in files]
    try:
        for fd in fds:
            fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)  # it is ignored, unlike SIGIO
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        yield
    finally:
        for fd in fds:
            os.close(fd)


def flip_bit(path: Path, at: int) -> None:
    """Change one bit of the byte at this place."""
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)
