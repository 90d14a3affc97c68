"""Hide paths from the program by answering its file calls. Nothing is moved or deleted.

A hidden path is missing from lookups and listings, and can be created again. A ``HiddenPaths`` object selects the
paths: all that the run has left (``leftovers``), or only the loop's checkpoints (``hidden_checkpoints``).
"""

import errno
import os
from collections.abc import Callable
from typing import Protocol

from lmres.adapters.interpose import table
from lmres.adapters.interpose.builtin_wrapper import ScandirResult
from lmres.autoresume.program.outputs import path_calls
from lmres.autoresume.program.outputs.path_calls import PROCEED, Access, PathCall


class HiddenPaths(Protocol):
    """Selects the paths to hide. The other methods get only the program's calls for which ``may_affect`` holds."""

    def may_affect(self, call: PathCall) -> bool:
        """Return whether the answer to a call may have to change. This test must not access the disk."""

    def is_missing(self, call: PathCall) -> bool:
        """Return whether a call that reads or lists its path must find it missing."""

    def listing_filter(self, folder: str) -> Callable[[str], bool] | None:
        """Return a test for the names that a listing of this folder shows, or None if it shows all."""

    def create(self, call: PathCall) -> object:
        """Return the result of a call that may create its path, or ``PROCEED`` to run the call unchanged."""


def hide(paths: HiddenPaths, is_active: Callable[[], bool] = lambda: True) -> None:
    """Hide paths whenever ``is_active`` returns True, until ``table.HIDDEN_OUTPUTS`` is removed."""
    path_calls.intercept(table.HIDDEN_OUTPUTS, _Hider(paths, is_active))


class _Hider(path_calls.PathListener):
    def __init__(self, paths: HiddenPaths, is_active: Callable[[], bool]) -> None:
        self._paths = paths
        self._is_active = is_active

    def answer(self, call: PathCall) -> object:
        if not (self._paths.may_affect(call) and self._is_active() and path_calls.is_program_call()):
            return PROCEED

        if call.access in (Access.WRITE, Access.CREATE):
            return self._paths.create(call)
        if self._paths.is_missing(call):
            if call.function == "access":
                return False
            raise FileNotFoundError(errno.ENOENT, "lmres hides this output of the run during a restart", call.path)
        if call.access is Access.LIST and (is_shown := self._paths.listing_filter(call.path)) is not None:
            return _filtered_listing(call, is_shown)
        return PROCEED


def _filtered_listing(call: PathCall, is_shown: Callable[[str], bool]) -> object:
    if call.function == "listdir":
        return [name for name in call.run() if is_shown(os.fsdecode(name))]
    with call.run() as entries:
        return ScandirResult([entry for entry in entries if is_shown(os.fsdecode(entry.name))])
