"""Hard links from a program's new output folder to the checkpoints in its earlier folders.

A program that keeps only its newest checkpoints deletes the others in the new folder. The links in the earlier folders
are deleted with them, because they would otherwise keep the disk space.
"""

import contextlib
from pathlib import Path

from lmres.adapters.spi.engine import Memory

MAX_EARLIER_FOLDERS = 64


def record_folders(engine: Memory, old: Path, new: Path) -> None:
    folders = dict(engine.notes.linked_folders)  # another thread may iterate over the old one
    earlier = [*folders.pop(str(old.resolve()), ()), str(old.resolve())]
    engine.notes.linked_folders = folders | {str(new.resolve()): earlier[-MAX_EARLIER_FOLDERS:]}


def remove_earlier_links(engine: Memory, path: Path, inode: int) -> None:
    """Delete the other names of a file that the program has deleted, and the directories that this leaves empty.

    Args:
        engine: Provides the earlier folders.
        path: The deleted file's resolved path.
        inode: The deleted file's inode.
    """
    for new, earlier in engine.notes.linked_folders.items():
        if not path.is_relative_to(new):
            continue
        relative = path.relative_to(new)
        for old in earlier:
            with contextlib.suppress(OSError):  # the user or another rank has deleted it
                if Path(old, relative).lstat().st_ino == inode:
                    Path(old, relative).unlink()
                    for folder in list(relative.parents)[:-1]:
                        Path(old, folder).rmdir()
