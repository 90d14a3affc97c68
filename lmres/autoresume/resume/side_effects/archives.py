"""Give a ``zipfile`` or ``tarfile`` archive that the loop keeps open its members from before the restart.

The new process has begun the archive anew, and the earlier file has no index (``stateful_files``). The snapshot has the
number of members, and they are copied from that file.
"""

import contextlib
import io
import itertools
import os
import struct
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from lmres.adapters.variables.views import archive_members
from lmres.autoresume.program.outputs import places
from lmres.autoresume.resume.side_effects import stateful_files
from lmres.system.log_output import write_log_line

_ZIP_HEADER = struct.Struct("<4s5H3L2H")
_ZIP64_SIZES = struct.Struct("<2H2Q")
_ZIP64_MARK = 0xFFFFFFFF


def refill(archive: Any, count: int) -> str:
    """Add earlier members until the archive has ``count``. Return a description of the loss, or an empty string."""
    members = archive_members(archive)
    if members is None or len(members) >= count:
        return ""

    is_zip = hasattr(archive, "filelist")
    path = os.path.realpath((archive.filename if is_zip else archive.name) or "")
    backup = stateful_files.backups.get(path)
    errors: tuple[type[Exception], ...] = (OSError, EOFError, ValueError, zlib.error, struct.error)
    errors += (sys.modules["zipfile"].BadZipFile,) if is_zip else (sys.modules["tarfile"].TarError,)
    with contextlib.suppress(*errors), Path(backup or path).open("rb") as earlier:  # a loss is reported below
        if is_zip:
            for info, data in itertools.islice(_zip_members(earlier), len(members), count):
                archive.writestr(info, data)
        else:
            _copy_tar_members(earlier, archive, len(members), count)

    if len(members) < count:
        return f"the archive {path} lacks {count - len(members)} of its {count} earlier members"
    if backup is not None:
        write_log_line(f"lmres: copied the earlier members from {backup} to {path}")
    return ""


def _copy_tar_members(earlier: IO[bytes], archive: Any, start: int, stop: int) -> None:
    with sys.modules["tarfile"].open(fileobj=earlier, mode="r|*", bufsize=512) as source:
        for info in itertools.islice(source, start, stop):
            archive.addfile(info, io.BytesIO(source.extractfile(info).read()) if info.isreg() else None)
            places.mark_progress()


def _zip_members(file: IO[bytes]) -> Iterator[tuple[Any, bytes]]:
    """Yield the members of a zip file from their local headers."""
    zipfile = sys.modules["zipfile"]
    while True:
        header = _ZIP_HEADER.unpack(file.read(_ZIP_HEADER.size))
        signature, _, flags, method, clock, date, crc, packed_size, size, name_size, extra_size = header
        if signature != b"PK\x03\x04":
            return
        name = file.read(name_size).decode("utf-8" if flags & 0x800 else "cp437")
        extra = file.read(extra_size)
        if packed_size == _ZIP64_MARK:
            _, _, size, packed_size = _ZIP64_SIZES.unpack(extra[-_ZIP64_SIZES.size :])

        day = ((date >> 9) + 1980, date >> 5 & 15, date & 31)
        info = zipfile.ZipInfo(name, (*day, clock >> 11, clock >> 5 & 63, (clock & 31) * 2))
        info.compress_type = method
        info.compress_size = packed_size
        info.file_size = size
        info.CRC = crc
        end = file.tell() + packed_size
        yield info, zipfile.ZipExtFile(file, "r", info).read()
        file.seek(end)
        places.mark_progress()
