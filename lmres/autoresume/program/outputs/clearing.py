"""Keep a restarted setup from deleting those outputs of the training loop that could not be put back.

A setup may clear its output folder for a fresh start, and the files normally come back from a stash
(``lmres.link.outputs``). A deletion from Python is skipped if the stash lacks the file, as with a large file on a file
system without hard links, if another replica may be using the file, or if it belongs to the stash itself.
"""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.adapters.interpose import table
from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.adapters.spi.engine import Memory
from lmres.autoresume.program.outputs import places
from lmres.autoresume.program.outputs.path_calls import patch_os, resolve_path
from lmres.link.outputs.stash import NAME_PREFIX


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
