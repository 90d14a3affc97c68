"""Let a restarted setup run as on the first start, without seeing the training loop's checkpoints.

Some programs cannot load their own checkpoints, and others refuse to start if checkpoints exist. Only directory
listings and existence checks are affected, so a program that knows a file's name can still open it.
"""

import errno
import os
from collections.abc import Callable
from pathlib import Path

from lmres.adapters.interpose import table
from lmres.adapters.interpose.builtin_wrapper import ScandirResult
from lmres.autoresume.program.outputs import path_calls
from lmres.autoresume.program.outputs.path_calls import PROCEED, PathCall

_CHECKPOINT_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".distcp")
_AFFECTED_FUNCTIONS = ("stat", "lstat", "listdir", "scandir", "mkdir", "link", "symlink")


class CheckpointHider(path_calls.PathListener):
    """Hides the training loop's checkpoints and their directories, until ``table.HIDDEN_OUTPUTS`` is removed.

    Args:
        is_loop_output: Returns whether the training loop wrote a path.
        is_in_setup: Returns whether hiding currently applies.
        is_refused: Returns whether to hide a directory whatever it holds.
    """

    def __init__(
        self,
        is_loop_output: Callable[[Path], bool],
        is_in_setup: Callable[[], bool],
        is_refused: Callable[[Path], bool] = lambda _: False,
    ) -> None:
        self._is_loop_output = is_loop_output
        self._is_in_setup = is_in_setup
        self._is_refused = is_refused
        self._visible_dirs = {Path.cwd(), *Path.cwd().parents}

    def install(self) -> None:
        path_calls.intercept(table.HIDDEN_OUTPUTS, self)

    def answer(self, call: PathCall) -> object:
        if call.function not in _AFFECTED_FUNCTIONS or not path_calls.is_program_call() or not self._is_in_setup():
            return PROCEED

        path = Path(call.path)
        if call.function == "listdir":
            return [name for name in call.run() if not self._is_hidden(path / os.fsdecode(name))]
        if call.function == "scandir":
            with call.run() as entries:
                return ScandirResult([each for each in entries if not self._is_hidden(path / os.fsdecode(each.name))])
        if call.function in ("link", "symlink"):  # the setup has found the name free, and the loop's link stays
            return None if self._is_hidden(path) else PROCEED
        if call.function == "mkdir":
            if self._is_hidden(path) or (self._is_hidden(path.parent) and path.is_dir()):
                self._visible_dirs.update((path, *path.parents))
                return None
        elif self._is_hidden(path) or (path not in self._visible_dirs and self._is_hidden(path.parent)):
            message = "lmres hides the checkpoints from the setup code while resuming"
            raise FileNotFoundError(errno.ENOENT, message, call.path)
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
