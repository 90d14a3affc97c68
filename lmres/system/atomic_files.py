"""Replace a file so that a reader sees either its old or its new content, never a part.

The content is not flushed to the disk, so it may not survive a crash of the host.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

OWN_PREFIX = ".lmres-"
"""The prefix of the drafts, locks and folders that lmres puts among a program's files. Searches skip such names."""


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yield an unused path beside ``path``. The file that the block creates there replaces ``path``.

    If the block or the replacement fails, the new file is removed and ``path`` is unchanged.
    """
    draft = path.parent / f"{OWN_PREFIX}{os.urandom(16).hex()}"
    try:
        yield draft
        draft.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):  # the first error is the one to report
            draft.unlink()
        raise


def write_atomically(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace a file with ``data``. By default only this user can read the new file. Raises OSError."""
    with replacing(path) as draft, open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
