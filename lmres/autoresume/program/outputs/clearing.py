"""Keep a restarted setup from deleting those outputs of the training loop that could not be put back.

A setup may clear its output folder for a fresh start, and the files normally come back from a stash
(``lmres.link.outputs``). A deletion from Python is skipped if the stash lacks the file, as with a large file on a file
system without hard links, if another replica may be using the file, or if it belongs to the stash itself.
"""

import functools
import os
import pathlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.adapters.spi.engine import Memory
from lmres.autoresume.program.outputs import places
from lmres.link.outputs.stash import NAME_PREFIX


def patch_os(patch: table.Patch, name: str, wrapper: Callable[..., object]) -> None:
    """Redirect ``os.<name>`` to ``wrapper(original, *args, **kwargs)``, also in Python 3.10's ``pathlib`` accessor."""
    original = getattr(os, name)
    patched = functools.wraps(original)(functools.partial(wrapper, original))
    for owner in (os, getattr(pathlib, "_normal_accessor", None)):
        if hasattr(owner, name):
            patches.set_attribute(patch, owner, name, patched)


def protect_outputs(engine: Memory, outputs: OutputKeeper, is_in_setup: Callable[[], bool]) -> None:
    """Stash the outputs, and guard the others until ``table.SANDBOX`` is removed. Needs the restored metadata."""
    outputs.keep(engine.notes.loop_start_s)
    kept_dirs: set[str] = set()
    cleared_dirs: set[str] = set()

    def skips_unlink(path: str) -> bool:
        if NAME_PREFIX not in path and (outputs.may_delete(path) or not places.is_loop_output(engine, path)):
            outputs.deleted.add(path)
            return False
        kept_dirs.update(map(str, Path(path).parents))
        return True

    def skips_rmdir(path: str) -> bool:
        if path not in kept_dirs:
            return False
        cleared_dirs.add(path)
        return True

    def skips_mkdir(path: str) -> bool:
        was_cleared = path in cleared_dirs
        cleared_dirs.discard(path)
        return was_cleared

    def call_unless(
        skips: Callable[[str], bool], original: Callable[..., object], path: str, *args: object, **kwargs: Any
    ) -> None:
        if not (is_in_setup() and skips(resolve_path(path, kwargs.get("dir_fd")))):
            original(path, *args, **kwargs)

    tests = {"remove": skips_unlink, "unlink": skips_unlink, "rmdir": skips_rmdir, "mkdir": skips_mkdir}
    for name, skips in tests.items():
        patch_os(table.SANDBOX, name, functools.partial(call_unless, skips))


def resolve_path(path: str, dir_fd: int | None) -> str:
    """Return the absolute path, with symbolic links resolved in all but the last component."""
    folder, name = os.path.split(os.fsdecode(path).rstrip("/"))
    if dir_fd is not None:
        base = os.readlink(f"/proc/self/fd/{dir_fd}")  # noqa: PTH115
        if not folder:
            return f"{base}/{name}"
        folder = os.path.join(base, folder)  # noqa: PTH118
    return os.path.join(os.path.realpath(folder), name)  # noqa: PTH118
