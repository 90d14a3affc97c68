"""A FUSE file system that shows a folder with the handicaps of a network disk. It returns once it is mounted.

Locks hold only within the mount, names and attributes are cached for a minute, all files belong to ``nobody``, and
folders cannot be renamed. The options add what differs between such disks.
"""

import argparse
import errno
import os
from pathlib import Path

import mfusepy

NOBODY = 65534
CACHE_S = 60
_SAME_FIELDS = ("st_ino", "st_mode", "st_nlink", "st_size")
_TIMES = ("st_atime", "st_mtime", "st_ctime")


class NetworkDisk(mfusepy.Operations):
    use_ns = True

    def __init__(self, source, has_links, clock_offset_s):
        self._source = source
        self._has_links = has_links
        self._offset_ns = clock_offset_s * 10**9

    def getattr(self, path, fh=None):
        status = os.lstat(self._source + path)
        fields = {name: getattr(status, name) for name in _SAME_FIELDS} | {"st_uid": NOBODY, "st_gid": NOBODY}
        return fields | {name: getattr(status, f"{name}_ns") + self._offset_ns for name in _TIMES}

    def utimens(self, path, times=None):
        given = {"ns": tuple(time_ns - self._offset_ns for time_ns in times)} if times else {}
        os.utime(self._source + path, **given)

    def link(self, target, source):
        if not self._has_links:
            raise OSError(errno.EPERM, "no hard links")
        os.link(self._source + source, self._source + target)

    def rename(self, old, new):
        if Path(self._source + old).is_dir():
            raise OSError(errno.EOPNOTSUPP, "no renaming of folders")
        Path(self._source + old).rename(self._source + new)

    def readdir(self, path, fh):
        return [(entry.name, {"st_ino": entry.inode()}, 0) for entry in os.scandir(self._source + path)]

    def mkdir(self, path, mode):
        Path(self._source + path).mkdir(mode)

    def rmdir(self, path):
        Path(self._source + path).rmdir()

    def unlink(self, path):
        Path(self._source + path).unlink()

    def chmod(self, path, mode):
        Path(self._source + path).chmod(mode)

    def truncate(self, path, length, fh=None):
        os.truncate(self._source + path, length)

    def create(self, path, mode, flags):
        return os.open(self._source + path, flags, mode)

    def open(self, path, flags):
        return os.open(self._source + path, flags)

    def read(self, path, size, offset, fh):
        return os.pread(fh, size, offset)

    def write(self, path, data, offset, fh):
        return os.pwrite(fh, data, offset)

    def release(self, path, fh):
        os.close(fh)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", type=os.path.abspath)
    parser.add_argument("target")
    parser.add_argument("--no-links", action="store_true", help="refuse hard links")
    parser.add_argument("--clock-offset-s", type=int, default=0, help="how far the disk's clock is ahead")
    args = parser.parse_args()
    disk = NetworkDisk(args.source, not args.no_links, args.clock_offset_s)
    timeouts = dict.fromkeys(("attr_timeout", "entry_timeout", "negative_timeout"), CACHE_S)
    mfusepy.FUSE(disk, args.target, nothreads=True, use_ino=True, **timeouts)
