"""The folders of a rehearsal, which let each run start from the same files and leave the user's files unchanged.

FOLDER/RUN/        the logs, events and records of one run
FOLDER/layers/     what the present run has written (see ``mounts``)
FOLDER/folder/     what it has written to ``{folder}``
"""

import os
import re
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from lmres.errors import ConfigError
from lmres.rehearsal import mounts
from lmres.rehearsal.contents import Content, read_content
from lmres.rehearsal.layers import Change, changes_in

PLACEHOLDER = "{folder}"
MOUNT_TIMEOUT_S = 60
_NOT_RESULTS = re.compile(r"/(__pycache__|\.lmres-[^/]*|lmres-set-aside|lmres-torn)(/|$)|-(wal|shm)$")


@dataclass(frozen=True, slots=True)
class Output:
    """A file that a run has written or deleted, and when."""

    content: Content
    modified_s: float


@dataclass(slots=True)
class Workspace:
    """Where the runs of one rehearsal write.

    Attributes:
        folder: The folder with the logs, which stays.
        temporary: The runs' temporary directory. Its path is short, because programs create sockets in it.
        has_mounts: Whether the runs get overlays.
    """

    folder: Path
    temporary: Path
    has_mounts: bool = True

    @property
    def checkpoints(self) -> Path:
        return self.folder / "checkpoints"

    @property
    def _own_folder(self) -> Path:
        return self.folder / "folder"

    @property
    def _layers(self) -> Path:
        return self.folder / "layers"

    def prepare(self, command: Sequence[str]) -> None:
        """Try the overlays. Raises ConfigError if the user's files cannot be protected from this command."""
        self.reset()
        try:
            trial = subprocess.run(
                self.confine([]), capture_output=True, text=True, timeout=MOUNT_TIMEOUT_S, check=False
            )
            self.has_mounts = trial.returncode == 0
            problem = trial.stderr.strip()
        except subprocess.TimeoutExpired:
            self.has_mounts = False
            problem = f"the file systems did not answer within {MOUNT_TIMEOUT_S} s"
        if not self.has_mounts and not any(PLACEHOLDER in word for word in command):
            raise ConfigError(
                f"the runs would change your files, because they cannot get overlays here ({problem}). Give each run"
                f" its own folder instead: write {PLACEHOLDER} in the command wherever it names an output, as in"
                f" '--output-dir {PLACEHOLDER}'"
            )

    def substitute(self, command: Sequence[str]) -> list[str]:
        return [word.replace(PLACEHOLDER, str(self._own_folder)) for word in command]

    def confine(self, command: Sequence[str]) -> list[str]:
        """Return a command line that runs ``command`` with the overlays."""
        if not self.has_mounts:
            return list(command)
        folders = map(str, (self._layers, self.folder, self.temporary))
        return [sys.executable, "-m", mounts.__name__, *folders, "--", *command]

    def clear(self) -> None:
        """Remove all that the last run has written, except for its logs."""
        for folder in (self._layers, self._own_folder, self.checkpoints, self.temporary):
            for parent, names, _ in os.walk(folder):
                for path in (Path(parent, name) for name in names):
                    if not path.is_symlink():
                        path.chmod(stat.S_IRWXU)  # an overlay leaves a folder without any permission
            if folder.exists():
                shutil.rmtree(folder)

    def reset(self) -> None:
        self.clear()
        for folder in (self._layers, self._own_folder, self.temporary):
            folder.mkdir(mode=0o700)

    def outputs(self, ignored: Sequence[str]) -> dict[str, Output]:
        """Return what the last run has changed, oldest first, except for the files that match ``ignored``."""
        outputs = {}
        # Reading a database can change its time, because SQLite then merges the log that a killed process has left.
        changes = [(original, path, path.lstat().st_mtime if path else 0.0) for original, path in self._changes()]
        for original, path, modified_s in changes:
            name = self._shown_name(original)
            if _is_result(original) and not any(fnmatch(name, each) or fnmatch(name, f"{each}/*") for each in ignored):
                outputs[name] = Output(read_content(path) if path else {"": "deleted"}, modified_s)
        return dict(sorted(outputs.items(), key=lambda item: item[1].modified_s))

    def _changes(self) -> Iterator[Change]:
        for target, layer in mounts.layers_in(self._layers):
            yield from changes_in(layer, target)
        for path in self._own_folder.rglob("*"):
            if path.is_symlink() or path.is_file():
                yield path, path

    def _shown_name(self, path: Path) -> str:
        if path.is_relative_to(self._own_folder):
            return f"{PLACEHOLDER}/{path.relative_to(self._own_folder)}"
        return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)


def _is_result(path: Path) -> bool:
    """Return False for the files of Python and lmres, and for the caches and settings that libraries keep."""
    home = Path.home().resolve()
    caches = [Path(os.environ[name]) for name in ("XDG_CACHE_HOME", "HF_HOME", "TORCH_HOME") if os.environ.get(name)]
    if path.is_relative_to(home) and path.relative_to(home).parts[0].startswith("."):
        caches.append(home / path.relative_to(home).parts[0])
    is_cached = any(path.is_relative_to(cache) and not Path.cwd().is_relative_to(cache) for cache in caches)
    return not is_cached and not _NOT_RESULTS.search(str(path))
