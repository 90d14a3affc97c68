"""Select what to hide (``hider``) so that a program does not find the checkpoints that its training loop has saved.

Some programs cannot load their own checkpoints, and others refuse to start if checkpoints exist. Only directory
listings and existence checks are affected, so a program that knows a file's name can still open it.
"""

import os
from collections.abc import Callable
from pathlib import Path

from lmres.adapters.interpose import patches, table
from lmres.autoresume.program.outputs.hider import HiddenPaths, hide
from lmres.autoresume.program.outputs.path_calls import PROCEED, Access, PathCall
from lmres.system.file_clock import times_of

_CHECKPOINT_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".distcp", ".pkl", ".pickle", ".npy")
_AFFECTED_FUNCTIONS = ("stat", "lstat", "listdir", "scandir", "mkdir", "link", "symlink")


class LoopCheckpoints(HiddenPaths):
    """The training loop's checkpoints and their directories.

    Args:
        is_loop_output: Returns whether the training loop wrote a path.
        is_refused: Returns whether to hide a directory whatever it holds.
    """

    def __init__(
        self, is_loop_output: Callable[[Path], bool], is_refused: Callable[[Path], bool] = lambda _: False
    ) -> None:
        self._is_loop_output = is_loop_output
        self._is_refused = is_refused
        self._visible_dirs = {Path.cwd(), *Path.cwd().parents}

    def may_affect(self, call: PathCall) -> bool:
        return call.function in _AFFECTED_FUNCTIONS

    def is_missing(self, call: PathCall) -> bool:
        if call.access is Access.LIST:
            return False
        path = Path(call.path)
        return self._is_hidden(path) or (path not in self._visible_dirs and self._is_hidden(path.parent))

    def listing_filter(self, folder: str) -> Callable[[str], bool]:
        return lambda name: not self._is_hidden(Path(folder, name))

    def create(self, call: PathCall) -> object:
        path = Path(call.path)
        if call.function != "mkdir":  # the setup has found the name of a link free, and the loop's link stays
            return None if self._is_hidden(path) else PROCEED
        if self._is_hidden(path) or (self._is_hidden(path.parent) and path.is_dir()):
            self._visible_dirs.update((path, *path.parents))
            return None
        return PROCEED

    def _is_hidden(self, path: Path) -> bool:
        if path in self._visible_dirs:
            return False
        if self._is_refused(path):
            return True
        if not self._is_loop_output(path):
            return False
        has_checkpoint = path.suffix in _CHECKPOINT_SUFFIXES
        if path.is_dir():
            for entry in path.rglob("*"):
                if not self._is_loop_output(entry):
                    return False
                has_checkpoint |= entry.suffix in _CHECKPOINT_SUFFIXES
        return has_checkpoint


def fetch_hiding_newer_files(cutoff_s: float, fetch: Callable[[], object]) -> object:
    """Fetch a loader worker's first batch while hiding the checkpoints that were written after ``cutoff_s``.

    An iterable dataset may load the newest checkpoint by itself, and would then not start where it originally did.
    """

    def is_newer(path: Path) -> bool:
        return os.path.lexists(path) and times_of(path).modified_s > cutoff_s

    hide(LoopCheckpoints(is_newer))
    try:
        return fetch()
    finally:
        patches.remove(table.HIDDEN_OUTPUTS)
