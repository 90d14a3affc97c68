"""A FUSE file system that can do as little as a mounted bucket.

A file is created once and written in order, until it is synchronised or closed. There is no rename, link, truncation,
append or change of times, and folders cannot be synchronised. The structures are those of ``linux/fuse.h``.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

LOOKUP, GETATTR, MKDIR, UNLINK, RMDIR, RENAME, OPEN, READ, WRITE, STATFS, RELEASE = (
    1,
    3,
    9,
    10,
    11,
    12,
    14,
    15,
    16,
    17,
    18,
)
FSYNC, FLUSH, INIT, OPENDIR, READDIR, RELEASEDIR, FSYNCDIR, CREATE = 20, 25, 26, 27, 28, 29, 30, 35
UNANSWERED = (2, 36, 42)
DIRECT_IO, BIG_WRITES, MAX_WRITE = 1, 1 << 5, 128 << 10


@contextmanager
def bucket(place: Path, rename_errno: int = errno.ENOSYS) -> Iterator[Path]:
    """Mount an empty bucket at this new folder. The test is skipped if that is not permitted."""
    behind = place.with_name(f"{place.name}-objects")
    place.mkdir()
    behind.mkdir()
    command = [sys.executable, __file__, str(place), str(behind), str(rename_errno)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        if (said := server.stdout.readline().strip()) != "mounted":
            assert said, "the server of the bucket has crashed"
            pytest.skip(f"FUSE is not allowed here: {said}")
        try:
            yield place
        finally:
            server.kill()
            subprocess.run(["umount", "--lazy", "--no-canonicalize", str(place)], check=True)


class Objects:
    """Answers the kernel's requests from a folder."""

    def __init__(self, behind: Path, rename_errno: int) -> None:
        self.rename_errno = rename_errno
        self.paths = [behind, behind]  # by node id
        self.ids: dict[Path, int] = {}
        self.listings: list[list[str]] = []
        self.uploads: set[int] = set()

    def attributes(self, node: int) -> bytes:
        found = self.paths[node].lstat()
        return struct.pack("6Q10I", node, found.st_size, 0, 0, 0, 0, 0, 0, 0, found.st_mode, 1, 0, 0, 0, 4096, 0)

    def entry(self, path: Path, *, is_new: bool = False) -> bytes:
        if is_new or path not in self.ids:
            self.ids[path] = len(self.paths)
            self.paths.append(path)
        return struct.pack("4Q2I", self.ids[path], 0, 0, 0, 0, 0) + self.attributes(self.ids[path])

    def answer(self, code: int, node: int, body: bytes) -> bytes:
        if code == INIT:
            return struct.pack("4I2HI", 7, 22, 0, BIG_WRITES, 16, 12, MAX_WRITE)
        if code == GETATTR:
            return bytes(16) + self.attributes(node)
        if code == STATFS:
            return struct.pack("5Q4I", 0, 0, 0, 0, 0, 4096, 255, 4096, 0) + bytes(24)
        if code in (LOOKUP, MKDIR, UNLINK, RMDIR, CREATE):
            name = body[{MKDIR: 8, CREATE: 16}.get(code, 0) :].split(b"\0")[0]
            return self.about_name(code, self.paths[node] / os.fsdecode(name))
        if code == OPEN and not struct.unpack_from("I", body)[0] & os.O_ACCMODE:
            return struct.pack("Q2I", os.open(self.paths[node], os.O_RDONLY), DIRECT_IO, 0)
        if code == OPENDIR:
            self.listings.append([path.name for path in self.paths[node].iterdir()])
            return struct.pack("Q2I", len(self.listings) - 1, 0, 0)
        if code in (READ, WRITE, READDIR, FSYNC, RELEASE):
            return self.about_handle(code, body)
        if code in (FLUSH, RELEASEDIR):
            return b""
        raise OSError(
            {RENAME: self.rename_errno, OPEN: errno.EPERM, FSYNCDIR: errno.ENOTSUP}.get(code, errno.ENOSYS), ""
        )

    def about_name(self, code: int, path: Path) -> bytes:
        if code == LOOKUP:
            path.lstat()
            return self.entry(path)
        if code == MKDIR:
            path.mkdir()
            return self.entry(path, is_new=True)
        if code == CREATE:
            handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
            self.uploads.add(handle)
            return self.entry(path, is_new=True) + struct.pack("Q2I", handle, DIRECT_IO, 0)
        (path.unlink if code == UNLINK else path.rmdir)()
        return b""

    def about_handle(self, code: int, body: bytes) -> bytes:
        handle, offset, size = struct.unpack_from("2QI", body.ljust(20))
        if code == READ:
            return os.pread(handle, size, offset)
        if code == WRITE:
            if handle not in self.uploads or offset != os.fstat(handle).st_size:
                raise OSError(errno.EINVAL, "")
            return struct.pack("2I", os.write(handle, body[40 : 40 + size]), 0)
        if code == READDIR:
            names = [os.fsencode(name) for name in self.listings[handle][offset : offset + 10]]
            return b"".join(
                struct.pack("2Q2I", 1, following, len(name), 0) + name + bytes(-len(name) % 8)
                for following, name in enumerate(names, offset + 1)
            )
        self.uploads.discard(handle)
        if code == RELEASE:
            os.close(handle)
        return b""


def main() -> None:
    place, objects = sys.argv[1], Objects(Path(sys.argv[2]), int(sys.argv[3]))
    try:
        device = os.open("/dev/fuse", os.O_RDWR)
        options = f"fd={device},rootmode=40000,user_id={os.getuid()},group_id={os.getgid()}"
        if ctypes.CDLL(None, use_errno=True).mount(b"bucket", place.encode(), b"fuse", 0, options.encode()):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    except OSError as error:
        print(error, flush=True)
        return
    print("mounted", flush=True)
    while True:
        request = os.read(device, 2 * MAX_WRITE)
        _, code, unique, node = struct.unpack_from("2I2Q", request)
        if code in UNANSWERED:
            continue
        try:
            status, reply = 0, objects.answer(code, node, request[40:])
        except OSError as error:
            status, reply = -error.errno, b""
        with suppress(FileNotFoundError):  # the caller was killed
            os.write(device, struct.pack("IiQ", 16 + len(reply), status, unique) + reply)


if __name__ == "__main__":
    main()
