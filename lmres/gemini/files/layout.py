"""The checkpoint format on disk, with the functions that scan, read and prune checkpoints.

Checkpoints preserve the training state if every host that holds a snapshot is lost. They are laid out as follows::

    DIRECTORY/RUN/step-000000000200-g000003/rank-000001.safetensors    the rank-local and the shared part
                                            rank-000001.json           the manifest, which describes the data file
    DIRECTORY/RUN/skipped-120-135                                      empty; every job skips these steps' updates
    DIRECTORY/RUN/.saved-by-program                                    the newest user checkpoint's step, for workers
    DIRECTORY/RUN/.outputs-RANK                                        what a rank has written; see ``lmres.outputs``
    DIRECTORY/RUN/.job                                                 locked by the job that trains the run
    DIRECTORY/RUN/.history/                                            each job's incidents; see ``observer.archive``

DIRECTORY is a local path or a URL (see ``storage``), with the same files in both cases. These rules hold:

1. RUN consists of a readable prefix of the run id and a hash that distinguishes runs.
2. The manifest is written last (see ``write``). A snapshot is valid only if its manifest has a correct checksum and its
   data file has the expected size. Digests are checked when the data is read.
3. A key is captured only once, so all writers of its files write the same bytes.
4. If another rank's file contains the shared part, the rank-local part is stored in ``rank-000001.own``.
5. Other programs may write to the folder. Invalid files are skipped, and each scan reports them once.
6. An unreadable file is never treated as absent. ``ScanResult`` reports the difference.
7. A step is deleted only by a run of the same lineage, and only if all of its files are recognized.
8. A step is deleted as a whole. Its folder is renamed first, so that no scan sees a partial step. Names that start with
   a dot are incomplete or being deleted. If the storage cannot rename, the manifests are deleted first.
9. An invalid manifest counts as damage, unless its hidden draft still exists. In that case the writer has not finished,
   and the manifest counts as absent.

A step's folder may also contain empty marker files:

- ``set-aside``: the step is never deleted.
- ``banned``: a job ended with an older step, so this step is restored only if there is no other.
- ``finished``: the training reached its end at this step.
- ``ended-later``: the training reached its end at a later step, which was not saved.
- ``certified``: replay has certified the step.
- ``rescued``: the vaults wrote the step after losing the run's store.
- ``before-spike``: the step is set aside because a loss spike followed it (see ``before_spike``).

In a manifest, ``has`` lists the parts in the rank's files, and ``history`` records the lineage, or is 0 if that is
unknown. ``shared_by`` gives the rank that writes the shared part, unless it is below
``inventory.DEFAULT_WRITER_RANKS``. It is only a hint: if that rank lacks the part, the reader searches the other ranks.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Annotated, Literal, overload

import msgspec
import xxhash

from lmres.errors import DurableError, RecordError
from lmres.gemini.files.damage import Damage, DamagedFile, Misplaced, UnknownFormat
from lmres.gemini.files.storage import Storage, open_storage
from lmres.gemini.files.storage_path import StoragePath, Url, to_storage_path
from lmres.gemini.protocol.inventory import (
    DEFAULT_WRITER_RANKS,
    SnapshotInfo,
    SnapshotKey,
    StatePart,
    StepRanges,
    Trust,
    complete_checkpoints,
    may_be_one_hosts_files,
    parse_topology,
)
from lmres.gemini.protocol.retention import Retention
from lmres.migrations.manifests import UNUSED_EXTENSIONS, upgrade_manifest

JOB_LOCK_NAME = ".job"
JOBS_NAME = ".jobs"
"""The folder that replaces the job lock at a URL."""
JOURNAL_PREFIX = ".outputs-"
ENABLE_RUN_ID = "enable"
"""The run under which ``lmres.enable`` writes its checkpoints."""
SAVES_NAME = ".saved-by-program"
HISTORY_NAME = ".history"

MAX_PROBLEMS = 50
SET_ASIDE = "set-aside"
BANNED = "banned"
FINISHED = "finished"
ENDED_LATER = "ended-later"
CERTIFIED = "certified"
RESCUED = "rescued"
BEFORE_SPIKE = "before-spike"
_MARKERS = (SET_ASIDE, BANNED, FINISHED, CERTIFIED, RESCUED)
DRAFT_PREFIX = ".draft-"
MANIFEST_VERSION = 5
"""Any change of the manifest needs a new version, and a step in ``migrations.manifests``."""
_NOT_FOUND_ERRNOS = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG})
"""The error codes that prove that a file does not exist."""
_MAX_MANIFEST_BYTES = 64 << 10
_MAX_PROBED_STEPS = 16
_MAX_PROBED_ENTRIES = 1024
_STEP_PATTERN = re.compile(r"step-(\d{12,19})-g(\d{6,18})")
_SKIPPED_PATTERN = re.compile(r"skipped-([1-9]\d{0,17})-([1-9]\d{0,17})")
RUN_PATTERN = re.compile(r"[\w-]+-[0-9a-f]{24}")
_RANK_PATTERN = re.compile(rf"rank-(\d{{6,18}})\.(safetensors|own|json|{'|'.join(UNUSED_EXTENSIONS)})")


@dataclass(frozen=True, slots=True, kw_only=True)
class ScanResult:
    """The snapshots and the problems that ``scan`` found in a checkpoint directory.

    Attributes:
        copies: The valid snapshots, sorted by key from newest to oldest, and then by rank.
        problems: One message for each skipped file.
        unlisted: Describes an I/O error that may have hidden snapshots. A retry may help.
        unreadable: Describes a file with an unknown manifest version or without read permission. A retry will not help.
        damaged: Describes a snapshot that was once complete and is now invalid.
        writers: The ranks that the scanned manifests give as the writers of their shared parts.
        damage: The files to report to the user, newest step first. This includes a rank that has written nothing, but
            not I/O errors of the directory.
        skipped: The steps whose optimizer updates are skipped.
        has_first_replica: Set by a vault as described for ``SnapshotInventory``.
    """

    copies: tuple[SnapshotInfo, ...] = ()
    problems: tuple[str, ...] = ()
    unlisted: str = ""
    unreadable: str = ""
    damaged: str = ""
    writers: frozenset[int] = frozenset()
    damage: tuple[Damage, ...] = ()
    skipped: StepRanges = ()
    has_first_replica: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Pruned:
    """The result of deleting checkpoints.

    Attributes:
        removed: The keys that were deleted.
        problems: The errors from scanning and deleting.
        refused: The first error from deleting, or an empty string.
        delegated: The unwanted keys that were left to the host of their lowest rank.
    """

    removed: tuple[SnapshotKey, ...]
    problems: tuple[str, ...]
    refused: str = ""
    delegated: tuple[SnapshotKey, ...] = field(default=(), compare=False)


@overload
def run_folder(directory: Path, run_id: str) -> Path: ...
@overload
def run_folder(directory: Url, run_id: str) -> Url: ...
@overload
def run_folder(directory: str | Url, run_id: str) -> StoragePath: ...
def run_folder(directory: str | StoragePath, run_id: str) -> StoragePath:
    """Return the folder of a run. It is always directly inside ``directory``, and different for each run id."""
    readable = re.sub(r"[^A-Za-z0-9_-]+", "-", run_id)[:32].strip("-") or "run"
    digest = hashlib.sha256(run_id.encode("utf-8", "surrogatepass")).hexdigest()[:24]
    return to_storage_path(directory) / f"{readable}-{digest}"


def step_folder(run: StoragePath, key: SnapshotKey) -> StoragePath:
    return run / f"step-{key.step:012d}-g{key.origin:06d}"


def skipped_name(first: int, last: int) -> str:
    return f"skipped-{first}-{last}"


def manifest_name(rank: int) -> str:
    return f"rank-{rank:06d}.json"


def data_file(folder: StoragePath, copy: SnapshotInfo) -> StoragePath:
    """Return the path of a snapshot's data file within a step's folder."""
    extension = "safetensors" if "shared" in copy.has else "own"
    return folder / f"rank-{copy.rank:06d}.{extension}"


def remote_file_name(node_id: str, directory: str, run_id: str, copy: SnapshotInfo) -> str:
    """Name a data file on another host for a message.

    Args:
        node_id: The node that has the file.
        directory: That node's checkpoint directory. If it is empty, the path is relative to the directory.
        run_id: The id under which the run's snapshots are stored.
        copy: The snapshot in the file.
    """
    return f"{data_file(step_folder(run_folder(directory, run_id), copy.key), copy)} on {node_id}"


def data_parts(copy: SnapshotInfo) -> tuple[str, ...]:
    """Return the names of the parts in a snapshot's data file, in file order."""
    if "shared" in copy.has:
        return ("own", "shared")
    return ("own",)


def part_offset(copy: SnapshotInfo, part: str) -> int:
    """Return the position of a part in a snapshot's data file."""
    return copy.own.length if part == "shared" else 0


def data_bytes(copy: SnapshotInfo) -> int:
    """Return the size of a snapshot's data file."""
    return sum(copy.part(name).length for name in data_parts(copy))


def parse_step_folder(folder: StoragePath) -> SnapshotKey | None:
    """Return the key of a step's folder, or None unless the name is exactly as ``step_folder`` formats it."""
    match = _STEP_PATTERN.fullmatch(folder.name)
    if match is None:
        return None
    key = SnapshotKey(step=int(match[1]), origin=int(match[2]))
    if step_folder(folder.parent, key) == folder:
        return key
    return None


class _Part(msgspec.Struct):
    xxh3_128: str
    length: int


class _Manifest(msgspec.Struct, omit_defaults=True, kw_only=True):
    """The JSON schema of a manifest, without its checksum field ``check``."""

    format: Literal["lmres-image"]
    version: int
    run_id: str
    rank: int
    step: int
    origin: int
    topology: str
    finite: bool
    trust: Trust
    parts: dict[str, _Part]
    history: int = 0
    has: tuple[str, ...]
    shared_by: Annotated[int, msgspec.Meta(ge=0)] | None = None


def encode_manifest(run_id: str, copy: SnapshotInfo, shared_by: int | None = None) -> bytes:
    """Serialize a snapshot's manifest as JSON with a checksum.

    Args:
        run_id: The id of the run.
        copy: The description of the snapshot.
        shared_by: The rank that writes the shared part, if this snapshot's rank does not.
    """
    needs_writer_hint = shared_by is not None and shared_by >= DEFAULT_WRITER_RANKS and "shared" not in copy.has
    manifest = _Manifest(
        format="lmres-image",
        version=MANIFEST_VERSION,
        run_id=run_id,
        rank=copy.rank,
        step=copy.step,
        origin=copy.origin,
        topology=copy.topology,
        finite=copy.finite,
        trust=copy.trust,
        parts={name: _Part(xxh3_128=part.digest, length=part.length) for name, part in copy.parts()},
        history=copy.history,
        has=copy.has,
        shared_by=shared_by if needs_writer_hint else None,
    )
    fields = msgspec.to_builtins(manifest)
    return json.dumps({**fields, "check": _checksum(fields)}, indent=1).encode() + b"\n"


def read_manifest(storage: Storage[StoragePath], path: StoragePath) -> tuple[str, SnapshotInfo, int | None]:
    """Read and validate a manifest of any supported version.

    Returns:
        The run id, the snapshot's description, and the writer of the shared part if the manifest gives one.

    Raises:
        OSError: If the file cannot be read.
        RecordError: If the manifest is invalid or has an unknown version.
    """
    if storage.size(path) > _MAX_MANIFEST_BYTES:
        raise RecordError(f"the manifest has more than {_MAX_MANIFEST_BYTES} bytes")

    data = storage.read_small(path)
    try:
        fields = json.loads(data)
        version = fields["version"]
    except (KeyError, TypeError, ValueError, RecursionError) as error:
        problem = str(error) if data else "it is empty"
        raise RecordError(f"the manifest is not valid: {problem:.200}") from None
    # Check this first, because other versions may compute the checksum differently.
    if version not in range(1, MANIFEST_VERSION + 1):
        raise UnknownFormat(
            f"the manifest has version {version!r:.40}, and this lmres reads versions up to {MANIFEST_VERSION}"
        )

    try:
        stored_checksum = fields.pop("check", None)
        if stored_checksum != _checksum(fields):
            raise ValueError("checksum mismatch")
        upgrade_manifest(fields)
        manifest = msgspec.convert(fields, _Manifest)
        parts = {name: StatePart(digest=part.xxh3_128, length=part.length) for name, part in manifest.parts.items()}
        copy = SnapshotInfo(
            rank=manifest.rank,
            step=manifest.step,
            origin=manifest.origin,
            shared=parts["shared"],
            own=parts["own"],
            has=manifest.has,
            place="durable",
            finite=manifest.finite,
            trust=manifest.trust,
            topology=manifest.topology,
            history=manifest.history,
        )
    except (KeyError, TypeError, ValueError, RecursionError) as error:
        raise RecordError(f"the manifest of version {version} is not valid: {error!s:.200}") from None
    return manifest.run_id, copy, manifest.shared_by


def _checksum(fields: dict[str, object]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(fields, sort_keys=True).encode())


@dataclass(slots=True)
class _Scanner:
    """Reads a run's folders and manifests, and collects the problems for a ``ScanResult``."""

    storage: Storage[StoragePath]
    run_id: str
    problems: list[str] = field(default_factory=list)
    unlisted: str = ""
    unreadable: str = ""
    damaged: str = ""
    writers: set[int] = field(default_factory=set)
    damage: list[Damage] = field(default_factory=list)
    skipped: list[tuple[int, int]] = field(default_factory=list)
    _unfinished: set[StoragePath] = field(default_factory=set)

    def list_steps(self, run: StoragePath) -> dict[SnapshotKey, StoragePath]:
        """Return a run's step folders by key, and record its skipped step ranges."""
        folders = {}
        for folder in self.list_entries(run):
            if match := _SKIPPED_PATTERN.fullmatch(folder.name):
                first_step, last_step = map(int, match.groups())
                if first_step <= last_step:
                    self.skipped.append((first_step, last_step))
                    continue

            key = parse_step_folder(folder)
            if key is None:
                self._skip_stray(folder)
            else:
                folders[key] = folder
        return folders

    def list_entries(self, folder: StoragePath) -> list[StoragePath]:
        """List a folder, excluding hidden names and manifests whose writer has not finished."""
        try:
            paths = self.storage.list(folder)
            drafts = [path.name for path in paths if path.name.startswith(DRAFT_PREFIX)]
            drafted = {name.rpartition(".")[0].removeprefix(DRAFT_PREFIX) for name in drafts}
            self._unfinished |= {path for path in paths if path.name in drafted and self._is_torn(path)}
            return [path for path in paths if not path.name.startswith(".") and path not in self._unfinished]
        except FileNotFoundError:
            pass  # no file was written yet, or another host has removed the folder
        except OSError as error:
            self._record_error(folder, error)
        return []

    def filter_existing(self, paths: Iterable[StoragePath]) -> list[StoragePath]:
        """Return the given paths that exist, without listing their folders."""
        existing_paths = []
        for path in paths:
            try:
                self.storage.look(path)
                existing_paths.append(path)
            except OSError as error:
                if error.errno not in _NOT_FOUND_ERRNOS:
                    self._record_error(path, error)
        return existing_paths

    def prefetch_manifests(self, entries: Iterable[StoragePath]) -> None:
        """Let the storage prefetch the manifests among these paths."""
        self.storage.ahead(self._check_manifest, (path for path in entries if _is_manifest(path.name)))

    def _check_manifest(self, path: StoragePath) -> None:
        """Raise ``OSError`` or ``RecordError`` unless a manifest is valid and its data file has the right size."""
        key = parse_step_folder(path.parent)
        match = _RANK_PATTERN.fullmatch(path.name)
        if key is not None and match is not None:
            copy, _ = self._read_manifest(path.parent, key, rank=int(match[1]))
            _check_data_file(self.storage, path.parent, copy)

    def _read_manifest(self, folder: StoragePath, key: SnapshotKey, rank: int) -> tuple[SnapshotInfo, int | None]:
        """Read a rank's manifest, and return the snapshot's description and its ``shared_by`` hint.

        Raises:
            OSError: If the file cannot be read.
            RecordError: If the manifest is invalid, or belongs to another run, key or rank.
        """
        stored_run_id, copy, shared_by = read_manifest(self.storage, folder / manifest_name(rank))
        if stored_run_id != self.run_id:
            raise Misplaced(f"it belongs to the run {stored_run_id!r:.100}")
        if (copy.key, copy.rank) != (key, rank):
            raise Misplaced(
                f"the manifest describes {copy.key}, rank {copy.rank}, but it is stored as {key}, rank {rank}"
            )
        return copy, shared_by

    def _is_torn(self, manifest: StoragePath) -> bool:
        """Return whether a manifest or its data file looks partially written."""
        try:
            self._check_manifest(manifest)
        except (OSError, RecordError) as error:
            # Other errors say nothing about the file's contents, and ``read_snapshot_info`` reports them.
            return isinstance(error, (FileNotFoundError, RecordError)) and not isinstance(error, UnknownFormat)
        return False

    def find_ranks(self, entries: list[StoragePath]) -> dict[int, bool]:
        """Map each rank that has files among a step's entries to whether it has a manifest."""
        has_manifest: dict[int, bool] = {}
        for path in entries:
            match = _RANK_PATTERN.fullmatch(path.name)
            if match is not None:
                rank_text, extension = match.groups()
                rank = int(rank_text)
                has_manifest[rank] = has_manifest.get(rank, False) or extension == "json"
            elif path.name not in (*_MARKERS, BEFORE_SPIKE, ENDED_LATER):
                self._skip_stray(path)
        return has_manifest

    def read_snapshot_info(self, folder: StoragePath, key: SnapshotKey, rank: int) -> SnapshotInfo | None:
        """Return the description of a rank's snapshot if its files are valid. Otherwise record the problem."""
        path = folder / manifest_name(rank)
        if path in self._unfinished:
            self._skip(Damage(file=str(path), problem="is not completely written", kind="missing", step=key.step))
            return None
        try:
            copy, shared_by = self._read_manifest(folder, key, rank)
            path = data_file(folder, copy)
            _check_data_file(self.storage, folder, copy)
        except (OSError, RecordError) as error:
            self._record_error(path, error, key.step)
            return None
        if shared_by is not None:
            self.writers.add(shared_by)
        return copy

    def _skip_stray(self, path: StoragePath) -> None:
        name = str(path).encode(errors="backslashreplace").decode()  # messages must be UTF-8, but file names may not be
        self._skip(Damage(file=name, problem="was not written by lmres", kind="foreign"))

    def _skip(self, damage: Damage) -> None:
        self.problems.append(str(damage))
        self.damage.append(damage)

    def _record_error(self, path: StoragePath, error: OSError | RecordError, step: int = 0) -> None:
        damage = Damage.from_error(path, error, step)
        if damage.kind in ("newer", "forbidden"):
            self.unreadable = f"{damage}. {damage.remedy}"
        elif isinstance(error, RecordError):
            self.damaged = f"{damage}. {damage.remedy}"
        elif error.errno not in _NOT_FOUND_ERRNOS:
            self.unlisted = str(damage)
            self.problems.append(self.unlisted)
            return
        self._skip(damage)


def _open_run(directory: str | StoragePath, run_id: str) -> tuple[_Scanner, StoragePath]:
    run = run_folder(directory, run_id)
    return _Scanner(open_storage(run), run_id), run


def has_steps(directory: str | StoragePath, run_id: str) -> bool:
    """Return whether a run has a folder for any step."""
    reader, run = _open_run(directory, run_id)
    return bool(reader.list_steps(run))


def list_runs(directory: StoragePath) -> list[str]:
    """Return the ids of the runs that have a readable manifest of rank 0 in a directory. Raises OSError."""
    storage = open_storage(directory)
    run_ids = []
    for run in (path for path in storage.list(directory) if RUN_PATTERN.fullmatch(path.name)):
        with contextlib.suppress(PermissionError, NotADirectoryError):  # it is another user's, or no run
            for folder in filter(parse_step_folder, storage.list(run)):
                with contextlib.suppress(FileNotFoundError, RecordError):
                    run_ids.append(read_manifest(storage, folder / manifest_name(0))[0])
                    break
    return run_ids


def with_markers(copy: SnapshotInfo, names: Collection[str]) -> SnapshotInfo:
    """Return a snapshot's description with its flags set from the marker files among ``names``."""
    return replace(
        copy,
        is_aside=SET_ASIDE in names,
        is_banned=BANNED in names,
        is_finished=FINISHED in names,
        is_certified=CERTIFIED in names,
        is_rescued=RESCUED in names,
    )


def _is_manifest(name: str) -> bool:
    return name.startswith("rank-") and name.endswith(".json")


def scan(
    directory: str | StoragePath, run_id: str, ranks: Collection[int] | None = None, only_key: SnapshotKey | None = None
) -> ScanResult:
    """Find a run's valid snapshots in a checkpoint directory. Blocks for as long as the storage does.

    Args:
        directory: The checkpoint directory.
        run_id: The id of the run.
        ranks: If given, scan only these ranks. The cost is then independent of the number of other ranks.
        only_key: If given, scan only this key.

    Returns:
        The snapshots, and the files that could not be read.
    """
    reader, run = _open_run(directory, run_id)
    if only_key is None:
        steps = reader.list_steps(run)
    else:
        steps = {only_key: step_folder(run, only_key)}
    return _read_steps(reader, steps, _list_steps(reader, steps, ranks), reports_missing=ranks is None)


def _read_steps(
    reader: _Scanner,
    steps: dict[SnapshotKey, StoragePath],
    entries_by_key: dict[SnapshotKey, list[StoragePath]],
    *,
    reports_missing: bool,
) -> ScanResult:
    """Read the manifests among each step's entries. With ``reports_missing``, an absent rank counts as damage."""
    reader.prefetch_manifests(path for entries in entries_by_key.values() for path in entries)

    copies: list[SnapshotInfo] = []
    for key, entries in entries_by_key.items():
        folder = steps[key]
        names = {path.name for path in entries}
        present_ranks = reader.find_ranks(entries)
        step_copies = []
        for rank in present_ranks:
            copy = reader.read_snapshot_info(folder, key, rank)
            if copy is not None:
                step_copies.append(with_markers(copy, names))
        copies += step_copies

        if step_copies and reports_missing:
            expected_ranks = range(step_copies[0].world_size)
            missing_rank = next((rank for rank in expected_ranks if rank not in present_ranks), None)
            if missing_rank is not None:
                reader.damage.append(
                    Damage.from_error(folder / manifest_name(missing_rank), FileNotFoundError(), key.step)
                )

    return ScanResult(
        copies=tuple(sorted(copies, key=lambda copy: (-copy.step, -copy.origin, copy.rank))),
        problems=tuple(reader.problems[:MAX_PROBLEMS]),
        unlisted=reader.unlisted,
        unreadable=reader.unreadable,
        damaged=reader.damaged,
        writers=frozenset(reader.writers),
        damage=tuple(sorted(reader.damage, key=lambda damage: -damage.step)[:MAX_PROBLEMS]),
        skipped=tuple(sorted(reader.skipped)),
    )


def scan_host(directory: str | StoragePath, run_id: str, ranks: Collection[int]) -> ScanResult:
    """Find the snapshots that one host of a large run must know, at a cost that does not grow with the run.

    These are the snapshots of the given ranks, and those that no other host may be able to see: the directory may be
    this host's own if its newest steps hold the files of only some hosts. These steps are read completely.
    """
    reader, run = _open_run(directory, run_id)
    steps = reader.list_steps(run)
    entries_by_key = _list_steps(reader, steps, ranks)
    for key in sorted(steps, key=lambda key: (key.origin, key.step), reverse=True)[:_MAX_PROBED_STEPS]:
        if _is_shared_step(directory, run_id, key):
            break
        entries_by_key[key] = reader.list_entries(steps[key])
    return _read_steps(reader, steps, entries_by_key, reports_missing=False)


def _is_shared_step(directory: str | StoragePath, run_id: str, key: SnapshotKey) -> bool:
    """Return whether a step is in a bucket, or has files that one host cannot have written. Lists a bounded part."""
    reader, run = _open_run(directory, run_id)
    folder = step_folder(run, key)
    if not isinstance(folder, Path):
        return True
    try:
        with os.scandir(folder) as entries:
            paths: list[StoragePath] = [folder / entry.name for entry in islice(entries, _MAX_PROBED_ENTRIES)]
    except OSError:
        return False  # the folder is gone, or the caller lists it again and reports the error
    ranks = sorted(reader.find_ranks(paths))
    sample = next(filter(None, (reader.read_snapshot_info(folder, key, rank) for rank in ranks)), None)
    if sample is None:
        return len(paths) == _MAX_PROBED_ENTRIES
    shape = parse_topology(sample.topology)
    has_all_hosts = shape is not None and shape.nodes > 1 and len(ranks) == shape.world_size
    is_rescued = folder / RESCUED in paths  # a rescue also writes the peer copies
    return (has_all_hosts and not is_rescued) or not may_be_one_hosts_files(len(ranks), sample.topology)


def _list_steps(
    reader: _Scanner, steps: dict[SnapshotKey, StoragePath], ranks: Collection[int] | None
) -> dict[SnapshotKey, list[StoragePath]]:
    """Return the files of each step: all of them, or only the markers and the manifests of the given ranks."""
    if ranks is None:
        reader.storage.ahead(reader.storage.list, steps.values())
        return {key: reader.list_entries(folder) for key, folder in steps.items()}
    if not ranks:
        return {}

    names = [*_MARKERS, *map(manifest_name, ranks)]
    candidates = {key: [folder / name for name in names] for key, folder in steps.items()}
    reader.storage.ahead(reader.storage.look, (path for paths in candidates.values() for path in paths))
    return {key: reader.filter_existing(paths) for key, paths in candidates.items()}


def ban_after(
    directory: str | StoragePath,
    run_id: str,
    copy: SnapshotInfo,
    retention: Retention = Retention(),  # noqa: B008
) -> None:
    """Make the next job prefer a snapshot's step, by banning the newer retained checkpoints of its lineage.

    A ban on the snapshot's own step is lifted.

    Args:
        directory: The checkpoint directory.
        run_id: The id of the run.
        copy: Any snapshot of the step to resume from.
        retention: Determines which newer checkpoints are retained, in addition to those that are set aside.

    Raises:
        DurableError: If a marker file cannot be created or deleted.
    """
    reader, run = _open_run(directory, run_id)
    try:
        steps = reader.list_steps(run)
        for key, folder in steps.items():
            if key <= copy.key:
                continue
            entries = reader.list_entries(folder)
            if entries and (folder / SET_ASIDE in entries or retention.should_keep(key, steps)):
                copies = (reader.read_snapshot_info(folder, key, rank) for rank in reader.find_ranks(entries))
                lineage = next((other.lineage for other in copies if other is not None), None)
                if lineage == copy.lineage:
                    open_storage(folder).put(folder / BANNED)
        open_storage(run).remove(step_folder(run, copy.key) / BANNED)
    except OSError as error:
        raise DurableError(
            f"failed to mark step {copy.step} as the checkpoint to resume from, "
            f"so the next job may continue from another step: {error}"
        ) from error


def read_part(
    directory: str | StoragePath,
    run_id: str,
    copy: SnapshotInfo,
    part: str,
    into: memoryview,
    on_progress: Callable[[], None] = lambda: None,
) -> None:
    """Read a whole part from a checkpoint, and check its digest.

    Args:
        directory: The checkpoint directory.
        run_id: The id of the run.
        copy: The snapshot whose data file contains the part.
        part: The name of the part, ``shared`` or ``own``.
        into: The destination, which is filled from its start and may be longer than the part.
        on_progress: Called after each chunk.

    Raises:
        DurableError: If the part cannot be read, is damaged or does not fit. The contents of ``into`` are then invalid.
    """
    expected = copy.part(part)
    if len(into) < expected.length:
        raise DurableError(
            f"cannot read the checkpoint: {expected.length} bytes do not fit into a buffer of {len(into)} bytes"
        )

    hasher = xxhash.xxh3_128()
    hashed_bytes = 0

    def hash_until(end: int) -> None:
        nonlocal hashed_bytes
        with into[hashed_bytes:end] as view:
            hasher.update(view)
        hashed_bytes = end
        on_progress()

    folder = step_folder(run_folder(directory, run_id), copy.key)
    with _open_part(folder, copy, part) as (storage, path, start), into[: expected.length] as view:
        _check_data_file(storage, folder, copy)
        storage.read(path, start, view, hash_until)
    if hasher.hexdigest() != expected.digest:
        raise DamagedFile(Damage.from_changed_part(path, part, copy.step))


def read_range(folder: StoragePath, copy: SnapshotInfo, part: str, offset: int, into: memoryview) -> None:
    """Read a byte range of a part from a checkpoint. No digest is checked.

    Args:
        folder: The step's folder.
        copy: The snapshot whose data file contains the part.
        part: The name of the part, ``shared`` or ``own``.
        offset: The position of the first byte within the part.
        into: The destination, whose length is the number of bytes to read.

    Raises:
        DurableError: If the range is outside the part, or the file cannot be read.
    """
    length = copy.part(part).length
    if not 0 <= offset <= length - len(into):
        raise DurableError(
            f"cannot read {len(into)} bytes at offset {offset}: the checkpoint's {part} part has {length} bytes"
        )
    with _open_part(folder, copy, part) as (storage, path, start):
        storage.read(path, start + offset, into)


@contextlib.contextmanager
def _open_part(
    folder: StoragePath, copy: SnapshotInfo, part: str
) -> Iterator[tuple[Storage[StoragePath], StoragePath, int]]:
    """Yield the storage, the file and the file offset of a part, and convert read errors to ``DamagedFile``."""
    path = data_file(folder, copy)
    try:
        yield open_storage(path), path, part_offset(copy, part)
    except (OSError, RecordError) as error:
        raise DamagedFile(Damage.from_error(path, error, copy.step)) from error


def _check_data_file(storage: Storage[StoragePath], folder: StoragePath, copy: SnapshotInfo) -> None:
    """Raise ``OSError`` or ``RecordError`` unless a snapshot's data file is readable and has the right size."""
    path = data_file(folder, copy)
    size = storage.size(path)
    expected_size = data_bytes(copy)
    if size != expected_size:
        raise RecordError(f"it has {size} bytes but should have {expected_size}")
    storage.check_readable(path)


def prune(
    directory: str | StoragePath,
    run_id: str,
    keep: Collection[tuple[int, int]],
    *,
    history: int = 0,
    ranks: Collection[int] | None = None,
    also: Collection[SnapshotKey] = (),
    retention: Retention = Retention(),  # noqa: B008
    failed: Collection[SnapshotKey] | None = None,
    overdue: Collection[SnapshotKey] = (),
) -> Pruned:
    """Delete the checkpoints that are not in ``keep`` and are older than its newest key.

    Args:
        directory: The checkpoint directory.
        run_id: The id of the run.
        keep: The recent keys. Newer checkpoints are kept too, because their writes may be in progress. If it is empty,
            no checkpoint counts as older.
        history: The lineage whose checkpoints may be deleted, or 0 for the origin of the newest key in ``keep``.
        ranks: If given, delete only the checkpoints whose lowest rank is among these, so that only one host reads each
            checkpoint's manifests.
        also: Additional keys to delete, regardless of ``ranks``.
        retention: Protects old checkpoints, except for those in ``failed`` that are known to lack a rank.
        failed: The keys in ``also`` that some host failed to write, or None for all of them. The ranks that another
            step lacks in this directory may be on other hosts.
        overdue: Keys that were left to another host earlier. They count as ``also``, unless that host evidently sees
            this directory.
    """
    newest = max(keep, default=(-1, -1))
    also = {*also, *(key for key in overdue if not _is_shared_step(directory, run_id, key))}

    def lacks_rank(key: SnapshotKey) -> bool:
        result = scan(directory, run_id, only_key=key)
        if result.unlisted or result.unreadable:
            return False
        return not result.copies or len(result.copies) < result.copies[0].world_size

    def is_unwanted(key: SnapshotKey, steps: Collection[SnapshotKey]) -> bool:
        if key in also:
            has_failed = failed is None or key in failed
            return not retention.should_keep(key, steps) or (has_failed and lacks_rank(key))
        return key < newest and key not in keep and not retention.should_keep(key, steps)

    _, newest_origin = newest
    return _remove_steps(directory, run_id, history or newest_origin, is_unwanted, ranks, also)


def prune_lineage(
    directory: str | StoragePath,
    run_id: str,
    lineage: int,
    retention: Retention,
    *,
    is_disk_full: bool = False,
    known_complete: SnapshotKey | None = None,
) -> bool:
    """Scan the directory for a lineage's recent checkpoints, and delete the older ones.

    Args:
        directory: The checkpoint directory.
        run_id: The id of the run.
        lineage: The lineage to prune.
        retention: The rules for which checkpoints to keep.
        is_disk_full: If true, only the checkpoint from which a new job would resume counts as recent.
        known_complete: A key that all hosts have written. It counts if this directory shows no complete checkpoint.

    Returns:
        Whether any checkpoint was deleted.
    """
    result = scan(directory, run_id)
    if result.unlisted:
        copies = []
    else:
        copies = [copy for copy in result.copies if copy.lineage == lineage and not copy.is_aside]

    complete = list(complete_checkpoints(copies))
    if not complete and known_complete is not None and any(copy.key == known_complete for copy in copies):
        complete = [known_complete]
    if is_disk_full:
        keep = complete[:1]
    else:
        keep = retention.recent(complete, (copy.key for copy in copies))
    return bool(prune(directory, run_id, keep, history=lineage, retention=retention).removed)


def discard_after(
    directory: str | StoragePath,
    run_id: str,
    copy: SnapshotInfo,
    retention: Retention = Retention(),  # noqa: B008
) -> Pruned:
    """Delete the newer checkpoints of a snapshot's lineage, because the run continues from that snapshot.

    Args:
        directory: The checkpoint directory.
        run_id: The id of the run.
        copy: Any snapshot of the step to resume from.
        retention: Protects checkpoints from deletion. Call ``ban_after`` for the checkpoints that remain.
    """
    return _remove_steps(
        directory, run_id, copy.lineage, lambda key, steps: key > copy.key and not retention.should_keep(key, steps)
    )


def _is_delegated(reader: _Scanner, folder: StoragePath, ranks: Collection[int]) -> bool:
    """Return whether the lowest rank that has a manifest in a step's folder is none of ``ranks``."""
    # Look for rank 0 directly, so that not every host lists the files of all ranks.
    with contextlib.suppress(OSError):
        reader.storage.look(folder / manifest_name(0))
        return 0 not in ranks

    written_ranks = [
        rank for rank, has_manifest in reader.find_ranks(reader.list_entries(folder)).items() if has_manifest
    ]
    return bool(written_ranks) and min(written_ranks) not in ranks


def _may_remove(reader: _Scanner, folder: StoragePath, key: SnapshotKey, lineage: int) -> bool:
    """Return whether a checkpoint is not set aside, has only recognized files, and belongs to the lineage.

    Args:
        reader: A scanner that has not recorded any problem yet.
        folder: The checkpoint's folder.
        key: The checkpoint's key.
        lineage: The lineage whose checkpoints may be deleted.
    """
    entries = reader.list_entries(folder)
    complete_ranks = [rank for rank, has_manifest in reader.find_ranks(entries).items() if has_manifest]
    if reader.problems or folder / SET_ASIDE in entries:
        return False
    if not complete_ranks:
        return key.origin >= lineage  # leftovers of a writer that died

    reader.prefetch_manifests(entries)
    copies = (reader.read_snapshot_info(folder, key, rank) for rank in complete_ranks)
    return all(copy is not None and copy.lineage == lineage for copy in copies)


def _remove_steps(
    directory: str | StoragePath,
    run_id: str,
    lineage: int,
    is_unwanted: Callable[[SnapshotKey, Collection[SnapshotKey]], bool],
    ranks: Collection[int] | None = None,
    extra_keys: Collection[SnapshotKey] = (),
) -> Pruned:
    """Delete the unwanted checkpoints for which ``_may_remove`` allows it.

    Args:
        directory: The checkpoint directory.
        run_id: The id of the run.
        lineage: The lineage whose checkpoints may be deleted.
        is_unwanted: Returns whether to delete a key, given that key and all keys in the directory.
        ranks: If given, delete only the checkpoints whose lowest rank is among these.
        extra_keys: The keys to which the ``ranks`` restriction does not apply.
    """
    reader, run = _open_run(directory, run_id)
    steps = reader.list_steps(run)
    problems = [text for text in (reader.unlisted, reader.unreadable) if text]
    removed: list[SnapshotKey] = []
    delegated: list[SnapshotKey] = []
    removal_errors: list[str] = []

    for key, folder in steps.items():
        if not is_unwanted(key, steps):
            continue
        if (
            ranks is not None
            and key not in extra_keys
            and _is_delegated(_Scanner(reader.storage, run_id), folder, ranks)
        ):
            delegated.append(key)
            continue
        if not _may_remove(_Scanner(reader.storage, run_id), folder, key, lineage):
            continue
        try:
            # Delete the manifests first, so that an interrupted deletion looks like the leftovers of a dead writer. The
            # lowest rank's manifest is the last of them, because it determines which host deletes the checkpoint.
            reader.storage.remove_folder(folder, first=_is_manifest)
            removed.append(key)
        except FileNotFoundError:
            pass  # another host has removed it
        except OSError as error:
            removal_errors.append(f"{folder} cannot be removed: {error}")

    removal_errors += reader.storage.sweep(run)
    problems += removal_errors
    return Pruned(
        removed=tuple(removed),
        problems=tuple(problems[:MAX_PROBLEMS]),
        refused=next(iter(removal_errors), ""),
        delegated=tuple(delegated),
    )
