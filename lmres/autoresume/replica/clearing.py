"""Keep the setup of a returning replica from deleting the run's outputs, which the other replicas are still using."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.adapters.interpose import table
from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.autoresume.program.outputs.path_calls import patch_os
from lmres.outputs.events import resolve_path


def protect_outputs(outputs: OutputKeeper, is_in_setup: Callable[[], bool]) -> None:
    """Guard the outputs, and skip their deletion from Python until ``table.SANDBOX`` is removed."""
    outputs.guard_setup()
    kept_dirs: set[str] = set()
    cleared_dirs: set[str] = set()

    def skips_unlink(path: str) -> bool:
        entry = outputs.find_entry(path)
        if entry is None or entry.origin == "setup":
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
