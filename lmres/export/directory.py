"""Find the saved steps in a checkpoint directory, a run's folder or a step's folder (see ``gemini.files.layout``).

The manifests identify the run and the step, so a folder may have been copied elsewhere and renamed.

A step is *incomplete* if a rank has no manifest, because its writer has not finished or has died. It is *damaged* if a
manifest is invalid, or if a data file does not match its manifest.
"""

import contextlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from lmres.errors import ConfigError, DurableError, RecordError
from lmres.export.code_history import read_code_history
from lmres.export.steps import SavedStep
from lmres.gemini.files import layout
from lmres.gemini.files.damage import Damage
from lmres.gemini.files.storage import Storage, open_storage
from lmres.gemini.files.storage_path import StoragePath, to_storage_path
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey
from lmres.gemini.reading import CheckpointSource
from lmres.link.version_history import VersionSpan
from lmres.policy import paths

_MANIFEST_PATTERN = re.compile(r"rank-\d+\.json")


class CheckpointDirectory:
    """A read-only ``StepCatalog`` of the checkpoints at a path or URL.

    Raises:
        ConfigError: If ``directory`` is not a valid directory.
    """

    def __init__(self, directory: str) -> None:
        self.where = paths.resolve_directory(directory, what="DIRECTORY", to_read=True)
        self._path = to_storage_path(self.where)
        self._folders: dict[tuple[str, SnapshotKey], StoragePath] = {}
        if isinstance(self._path, Path) and not self._path.is_dir():
            raise ConfigError(f"DIRECTORY: {self.where} is not a directory; pass the checkpoint directory of the run")

    def steps(self) -> list[SavedStep]:
        storage = open_storage(self._path)
        steps = []
        try:
            for folders in _step_folders_by_run(storage, self._path):
                storage.ahead(storage.list, folders)
                run_steps = _read_run(storage, folders)
                known_run_id = next((step.run_id for _, step in run_steps if step.run_id), None)
                for folder, step in run_steps:
                    run_id = step.run_id or known_run_id or folder.parent.name
                    steps.append(replace(step, run_id=run_id))
                    self._folders[run_id, step.key] = folder
        except OSError as error:
            raise DurableError(f"{self.where} cannot be read: {error}") from error
        return steps

    def source(self, step: SavedStep) -> contextlib.AbstractContextManager[CheckpointSource]:
        folder = self._folders[step.run_id, step.key]
        return contextlib.nullcontext(CheckpointSource(self._path, step.run_id, step.key, step.copies, folder=folder))

    def code_history(self, step: SavedStep) -> list[VersionSpan]:
        with self.source(step) as source:
            return read_code_history(source)

    def describe_part(self, step: SavedStep, copy: SnapshotInfo, part: str) -> str:
        return str(layout.data_file(self._folders[step.run_id, step.key], copy))

    def contains(self, path: Path) -> bool:
        """Return whether a path is inside the folder of a listed step, or inside the folder of that step's run."""
        for folder in self._folders.values():
            if not isinstance(folder, Path):
                continue
            root = folder.resolve()
            if layout.RUN_PATTERN.fullmatch(root.parent.name):
                root = root.parent
            if path.resolve().is_relative_to(root):
                return True
        return False


def _list_entries(storage: Storage[StoragePath], folder: StoragePath) -> Sequence[StoragePath]:
    try:
        return storage.list(folder)
    except (FileNotFoundError, NotADirectoryError):  # a running job may delete old steps at any time
        return ()


def _step_folders_by_run(storage: Storage[StoragePath], root: StoragePath) -> Iterator[list[StoragePath]]:
    """Yield one list of step folders for each run at or below ``root``."""
    entries = _list_entries(storage, root)
    if layout.parse_step_folder(root) is not None or any(_MANIFEST_PATTERN.fullmatch(path.name) for path in entries):
        yield [root]
    run_folders = [path for path in entries if layout.RUN_PATTERN.fullmatch(path.name)]
    for run in (root, *run_folders):
        yield [path for path in _list_entries(storage, run) if layout.parse_step_folder(path) is not None]


def _read_run(
    storage: Storage[StoragePath], folders: Sequence[StoragePath], run_id: str = ""
) -> list[tuple[StoragePath, SavedStep]]:
    """Read the steps in one run's step folders, and return each step with its folder.

    If the steps belong to several runs and the parent folder is named after one of them, the files of the other runs
    count as foreign.
    """
    steps = []
    for folder in folders:
        step = _read_step(storage, folder, run_id)
        if step is not None:
            steps.append((folder, step))

    run_ids = {step.run_id for _, step in steps if step.run_id}
    matching_ids = [run for run in run_ids if layout.run_folder("/", run).name == folders[0].parent.name]
    if matching_ids and len(run_ids) > 1:
        return _read_run(storage, folders, matching_ids[0])
    return steps


def _read_step(storage: Storage[StoragePath], folder: StoragePath, run_id: str) -> SavedStep | None:
    """Read a step's manifests, or return None if its folder has disappeared.

    If ``run_id`` is empty, the first valid manifest supplies it.
    """
    entries = _list_entries(storage, folder)
    names = {path.name for path in entries}
    manifests = [path for path in entries if _MANIFEST_PATTERN.fullmatch(path.name)]
    drafted = {
        name.removeprefix(layout.DRAFT_PREFIX).rpartition(".")[0]
        for name in names
        if name.startswith(layout.DRAFT_PREFIX)
    }
    storage.ahead(lambda path: layout.read_manifest(storage, path), manifests)

    key = layout.parse_step_folder(folder)
    copies: list[SnapshotInfo] = []
    damaged: list[Damage] = []
    for path in manifests:
        try:
            stored_run_id, copy, _ = layout.read_manifest(storage, path)
        except FileNotFoundError:
            continue
        except (RecordError, PermissionError) as error:
            if path.name not in drafted:  # a draft means that the writer has not finished
                damaged.append(Damage.from_error(path, error))
            continue

        run_id = run_id or stored_run_id
        key = key or copy.key
        if (stored_run_id, copy.key, layout.manifest_name(copy.rank)) != (run_id, key, path.name):
            problem = f"belongs to rank {copy.rank} in {copy.key} of the run {stored_run_id!r}"
            damaged.append(Damage(file=str(path), problem=problem, kind="foreign"))
        elif damage := _check_data_file(storage, layout.data_file(folder, copy), layout.data_bytes(copy)):
            damaged.append(damage)
        else:
            copies.append(layout.with_markers(copy, names))

    if key is None and damaged:
        raise DurableError(f"{damaged[0]}. {damaged[0].remedy}")
    if key is None or not entries:
        return None
    damaged = [replace(damage, step=key.step) for damage in damaged]
    step = SavedStep(run_id=run_id, key=key, copies=tuple(copies), damaged=tuple(damaged), folder=str(folder))
    return replace(step, has_ended_later=layout.ENDED_LATER in names)


def _check_data_file(storage: Storage[StoragePath], path: StoragePath, expected_bytes: int) -> Damage | None:
    """Return the damage if a data file is missing, is unreadable or has the wrong size."""
    try:
        size = storage.size(path)
        if size != expected_bytes:
            return Damage(file=str(path), problem=f"has {size} bytes, but should have {expected_bytes}")
        storage.check_readable(path)
    except (FileNotFoundError, PermissionError, RecordError) as error:
        return Damage.from_error(path, error)
    return None
