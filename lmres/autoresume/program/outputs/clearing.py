"""Preserve the training loop's files if a restarted setup clears its output directory for a fresh start.

The setup may still delete:

* tiny files, which are flags and locks;
* databases, whose tables the setup recreates;
* numbered checkpoints of lost steps, which may be incomplete and will be rewritten;
* anything that it deletes a second time, or replaces by moving another directory there.
"""

import functools
import os
import pathlib
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi.engine import Memory
from lmres.autoresume.program.outputs import places
from lmres.system.log_output import write_log_line

MIN_PROTECTED_BYTES = 64
_DATABASE_SUFFIXES = (".db", ".sqlite", ".sqlite3")


def patch_os(patch: table.Patch, name: str, wrapper: Callable[..., object]) -> None:
    """Redirect ``os.<name>`` to ``wrapper(original, *args, **kwargs)``, also in Python 3.10's ``pathlib`` accessor."""
    original = getattr(os, name)
    patched = functools.wraps(original)(functools.partial(wrapper, original))
    for owner in (os, getattr(pathlib, "_normal_accessor", None)):
        if hasattr(owner, name):
            patches.set_attribute(patch, owner, name, patched)


def protect_outputs(engine: Memory, is_in_setup: Callable[[], bool]) -> None:
    """Prevent the setup from deleting earlier training output, until ``table.SANDBOX`` is removed."""
    kept_files: set[Path] = set()
    kept_dirs: set[Path] = set()
    cleared_dirs: set[Path] = set()

    def intercept_unlink(path: Path) -> bool:
        if (
            path in kept_files
            or path.suffix in _DATABASE_SUFFIXES
            or not places.is_loop_output(engine, path)
            or path.is_symlink()
        ):
            return False
        if not path.is_file() or path.stat().st_size < MIN_PROTECTED_BYTES:
            return False
        is_lost = re.search(r"\d", path.parent.name + path.name) and engine.is_lost(str(path))
        if is_lost and not ("tfevents" in path.name or places.is_text(path)):
            return False

        if not kept_files:
            write_log_line(f"lmres: the setup code tried to delete earlier training output, such as {path}; keeping it")
        kept_files.add(path)
        kept_dirs.update(path.parents)
        return True

    def intercept_rmdir(path: Path) -> bool:
        if path not in kept_dirs:
            return False
        cleared_dirs.add(path)
        return True

    def intercept_mkdir(path: Path) -> bool:
        """Pretend to recreate a cleared directory. Afterwards, a rename may no longer replace it."""
        was_cleared = path in cleared_dirs
        cleared_dirs.discard(path)
        return was_cleared

    def call_unless_intercepted(
        intercept: Callable[[Path], bool], original: Callable[..., object], path: str, *args: object, **kwargs: Any
    ) -> None:
        if is_in_setup() and intercept(resolve_path(path, kwargs.get("dir_fd"))):
            return
        original(path, *args, **kwargs)

    def move(original: Callable[..., object], src: str, dst: str, **kwargs: Any) -> None:
        if is_in_setup():
            target = resolve_path(dst, kwargs.get("dst_dir_fd"))
            if target in cleared_dirs:
                subdirs = {path for path in kept_dirs if path.is_relative_to(target)}
                kept_dirs.difference_update(subdirs)
                cleared_dirs.difference_update(subdirs)
                shutil.rmtree(target, ignore_errors=True)
        original(src, dst, **kwargs)

    interceptors = {
        "remove": intercept_unlink,
        "unlink": intercept_unlink,
        "rmdir": intercept_rmdir,
        "mkdir": intercept_mkdir,
    }
    for name, intercept in interceptors.items():
        patch_os(table.SANDBOX, name, functools.partial(call_unless_intercepted, intercept))
    for name in ("rename", "replace"):
        patch_os(table.SANDBOX, name, move)


def resolve_path(path: str, dir_fd: int | None) -> Path:
    """Return the absolute path, with symbolic links resolved in all but the last component."""
    base = "" if dir_fd is None else f"/proc/self/fd/{dir_fd}"
    full_path = Path(base, os.fsdecode(path))
    return full_path.parent.resolve() / full_path.name
