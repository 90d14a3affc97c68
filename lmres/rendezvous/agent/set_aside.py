"""Locate the states that runs set aside in files, and decide whether a new job continues from one.

Outside a checkpoint directory, a state is in ``lmres-set-aside/NAME``, which has the layout of a checkpoint directory.
An agent that writes there at the end of an unfinished run adds a hidden note about its ``Launch``. These rules hold:

1. A job continues from such a state only if its user has named the run, or if it has the same command and the earlier
   job was restarted by the scheduler or had lost its store. A run id alone is no evidence, because scripts hard-code
   it. Other jobs only name the state.
2. A job without a checkpoint directory uses the folder in place of one, but writes no periodic checkpoints there. A job
   with a directory first copies the state into it.
3. When the training has finished, the states from which it continued are deleted.
"""

import contextlib
import hashlib
import io
import logging
import os
import random
import shutil
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from lmres.errors import ConfigError
from lmres.gemini.files import layout, mount
from lmres.system.advice import option_names
from lmres.system.atomic_files import replacing, write_atomically
from lmres.system.file_owners import is_own_folder
from lmres.system.storage_url import is_url

log = logging.getLogger("lmres")

SET_ASIDE_VARIABLE = "LMRES_SET_ASIDE_IN"
"""Environment variable for the parent directory of ``SET_ASIDE_DIR_NAME``. The default is the working directory."""
_NOTE_PREFIX = ".launch-"


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """What tells one training from another, apart from the run id.

    Attributes:
        program: The worker's script or module.
        command: A digest of the worker's arguments, and of the configuration files and variables that it refers to.
        job: The scheduler's job, which keeps this name when it is requeued. Empty without a scheduler.
        is_named: Whether the user has chosen the run id, to declare that all jobs with it belong to one run.
        is_first: Whether this is the first training of the user's command. Later ones share its run id.
    """

    program: str = ""
    command: str = ""
    job: str = ""
    is_named: bool = False
    is_first: bool = True

    def continues(self, earlier: "Launch") -> bool:
        """Return whether this launch continues an earlier one that had the same run id."""
        is_same_command = self.command == earlier.command
        if self.is_named:
            return is_same_command or (self.is_first and earlier.is_first)
        return is_same_command and bool(self.job) and self.job == earlier.job


@dataclass(frozen=True, slots=True)
class _Note:
    run_id: str
    launch: Launch
    has_lost_store: bool = False

    def is_continued_by(self, run_id: str, launch: Launch) -> bool:
        is_repeated = self.has_lost_store and launch.command == self.launch.command
        return run_id == self.run_id and (is_repeated or launch.continues(self.launch))


@dataclass(frozen=True, slots=True)
class _State:
    """The newest step of a folder in ``lmres-set-aside``, with one of that folder's notes."""

    directory: Path
    note: _Note
    step: int
    written_s: float


class SetAsideStates:
    """One agent's view of the states that are set aside. The methods block on the file system.

    Args:
        run_id: The id of the run.
        launch: Describes this agent's command.
        checkpoint_directory: The checkpoint directory, if the run has one.

    Attributes:
        directory: Where the vault finds the run's checkpoints: ``checkpoint_directory``, or else the folder from which
            this job continues, or None.
    """

    def __init__(self, run_id: str, launch: Launch, checkpoint_directory: str | None) -> None:
        self.directory = checkpoint_directory
        self._checkpoint_directory = checkpoint_directory
        self._note = _Note(run_id, launch)
        self._continued: Path | None = None

    def candidates(self, name: str) -> tuple[str, ...]:
        """Return the directories for setting a snapshot aside, in order of preference. All outlive the run.

        Args:
            name: The folder in ``lmres-set-aside``. It must be equal on all nodes, and begin with the run's token.
        """
        fallbacks = tuple(str(root / name) for root in _roots())
        return fallbacks if self.directory is None else (self.directory, *fallbacks)

    def find_earlier(self) -> None:
        """Prepare to continue from the state of an earlier job, or name it. Call this before the vault starts.

        Raises:
            ConfigError: If the state cannot be copied into the checkpoint directory.
        """
        run_id = self._note.run_id
        launch = self._note.launch
        states = [s for s in _list_states() if s.note.run_id == run_id or s.note.launch.program == launch.program]
        own = [s for s in states if s.note.is_continued_by(run_id, launch)]
        state = max(
            own or states,
            key=lambda s: (bool(own) and s.note.launch.command == launch.command, s.written_s),
            default=None,
        )
        if state is None:
            return

        target = self._checkpoint_directory
        subject = f"the state of step {state.step}, which an earlier job has set aside in {state.directory}"
        if not own or self._has_bucket:
            advice = _advice_to_continue(str(state.directory), state.note.run_id, is_found=not self._has_bucket)
            log.warning("this job does not continue from %s; %s", subject, advice)
            return

        self._continued = state.directory
        if target is None:
            self.directory = str(state.directory)
        elif not _copy_if_newest(state, Path(target)):
            return
        log.info("this job continues from %s; to start anew, delete that folder", subject)

    def record_written(self, directory: str, *, has_lost_store: bool = False) -> None:
        """Note that this launch has left its state in a directory, so that later jobs find it."""
        if directory == self._checkpoint_directory:
            return
        data = msgspec.json.encode(replace(self._note, has_lost_store=has_lost_store))
        path = Path(directory, _NOTE_PREFIX + hashlib.sha256(data).hexdigest()[:16])
        try:
            mount.create_file(path, data)
        except FileExistsError:
            pass  # another host has the same note
        except OSError as error:
            log.warning("failed to write %s (%s), so a later job does not find this state by itself", path, error)

    def advice(self, directory: str, *, is_noted: bool) -> str:
        """Say how to continue from a folder of ``lmres-set-aside``. ``is_noted`` tells whether it gets a note."""
        return _advice_to_continue(directory, self._note.run_id, is_found=is_noted and not self._has_bucket)

    @property
    def _has_bucket(self) -> bool:
        return self._checkpoint_directory is not None and is_url(self._checkpoint_directory)

    def remove_obsolete(self, token_prefix: str) -> None:
        """Delete the states that were kept to continue a training which has now finished.

        Args:
            token_prefix: The beginning of the names that this job has passed to ``candidates``.
        """
        for directory in {note.parent for note in _list_notes()}:  # a folder may have lost all its steps
            is_own = directory == self._continued or directory.name.startswith(token_prefix)
            if is_own and str(directory) != self._checkpoint_directory:
                _remove(directory)


def _advice_to_continue(directory: str, run_id: str, *, is_found: bool) -> str:
    """Name the options that continue a state. ``is_found`` tells whether ``lmres run`` needs only the run id."""
    names = option_names()
    options = f"{names.run_id}={run_id}"
    if not (is_found and names.uses_variables):
        options += f" and {names.checkpoints}={directory}; first copy the files there that other hosts wrote elsewhere"
    return f"to continue from it, start the job with {options}"


def _roots() -> list[Path]:
    """Return the locations of ``lmres-set-aside``, in order of preference."""
    roots = []
    with contextlib.suppress(OSError):  # The working directory may have been deleted.
        roots.append(Path(os.environ.get(SET_ASIDE_VARIABLE, ""), mount.SET_ASIDE_DIR_NAME).absolute())
    home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")  # noqa: PTH111  (never raises)
    return [*roots, Path(home, mount.SET_ASIDE_DIR_NAME)]


def _step_folders(directory: Path) -> list[Path]:
    return [folder for folder in directory.glob("*/step-*") if layout.parse_step_folder(folder) is not None]


def _list_notes() -> list[Path]:
    """Return the notes in this user's folders. Another user's files are never restored, since they hold pickles."""
    notes = []
    for root in _roots():
        paths = []
        with contextlib.suppress(OSError):
            paths = list(root.glob(f"*/{_NOTE_PREFIX}*"))
        for path in paths:
            with contextlib.suppress(OSError):  # another host is deleting the folder
                if is_own_folder(path.parent):
                    notes.append(path)
    return notes


def _list_states() -> list[_State]:
    """Return this user's states that have a note."""
    states = []
    for path in _list_notes():
        with contextlib.suppress(OSError, msgspec.DecodeError, RecursionError):  # another host is changing the folder
            note = msgspec.json.decode(path.read_bytes(), type=_Note)
            folder = max(_step_folders(path.parent), key=lambda folder: folder.stat().st_mtime, default=None)
            key = None if folder is None else layout.parse_step_folder(folder)
            if folder is not None and key is not None:
                states.append(_State(path.parent, note, key.step, folder.stat().st_mtime))
    return states


def _copy_if_newest(state: _State, target: Path) -> bool:
    """Copy a state into the checkpoint directory and return True, unless the run has written there since."""
    try:
        names = {folder.relative_to(state.directory) for folder in _step_folders(state.directory)}
        runs = {name.parent for name in names}
        others = {folder.relative_to(target) for folder in _step_folders(target)} - names
        if any(name.parent in runs and (target / name).stat().st_mtime > state.written_s for name in others):
            return False

        files = [name / file for name in names for file in os.listdir(state.directory / name) if file[0] != "."]  # noqa: PTH208
        notes = [*state.directory.glob(f"*/{layout.JOURNAL_PREFIX}*"), *state.directory.glob(f"*/{layout.SAVES_NAME}")]
        for path in notes:
            mount.make_folder(target / path.parent.name)
            write_atomically(target / path.parent.name / path.name, path.read_bytes())
        random.SystemRandom().shuffle(files)  # hosts that share both directories then divide the work
        for file in sorted(files, key=lambda file: file.suffix == ".json"):  # a manifest vouches for its data
            _copy_file(state.directory / file, target / file)
    except OSError as error:
        raise ConfigError(
            f"the newest state of this run is in {state.directory}, and cannot be copied to {target}: {error}. Make"
            f" that directory writable, or start the job with {option_names().checkpoints}={state.directory}"
        ) from error
    return True


def _copy_file(source: Path, target: Path) -> None:
    if target.exists():  # otherwise several hosts may copy the same bytes, each atomically
        return
    with source.open("rb") as reader:
        mount.make_folder(target.parent)
        with replacing(target) as draft, io.BufferedWriter(mount.open_new_file(draft)) as writer:
            shutil.copyfileobj(reader, writer)
            writer.flush()
            mount.sync(writer.fileno())


def _remove(directory: Path) -> None:
    """Delete a folder of ``lmres-set-aside``, except the steps that are kept for good. Other hosts may do the same."""
    for folder in _step_folders(directory):
        if not (folder / layout.SET_ASIDE).exists():
            shutil.rmtree(folder, ignore_errors=True)
    if not any((folder / layout.SET_ASIDE).exists() for folder in _step_folders(directory)):
        shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(OSError):
        for note in directory.glob(f"{_NOTE_PREFIX}*"):
            note.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # it holds other states
        directory.parent.rmdir()
