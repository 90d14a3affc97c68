"""Track the program's use of user checkpoints, and move torn checkpoints aside before a restart.

A checkpoint is *torn* if its writer was killed midway. Every later start would fail to load it. A checkpoint is moved
only if it is certainly incomplete:

- a ``torch.distributed.checkpoint`` directory without its metadata;
- a truncated ``torch.save`` or safetensors file;
- a directory named after a step that contains such a file, or that is the newest and lacks a file of other steps.

The destination is ``lmres-torn``, a sibling of the checkpoint's parent directory, because a program may treat any entry
of the parent directory as a checkpoint.

A save that fails in each retry must not fill the disk. So only the newest torn copy of a path is kept, and on a full
disk its unreadable files are deleted too. A readable file is deleted only if the newer copy has it as well.
"""

import contextlib
import errno
import json
import logging
import os
import re
import tempfile
import time
import zipfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from lmres.link.messages import FirstStep, LinkMessage, SeekStarted, UserLoadStarted, UserSaveStarted
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.protocol.records import UserCheckpointUse
from lmres.rendezvous.workers.process import WorkerProcess

log = logging.getLogger("lmres")

TORN_DIR_NAME = "lmres-torn"
_STEP_NAME_PATTERN = re.compile(r"(?i)((?:global_)?(?:step|iter|iteration|checkpoint|ckpt|epoch)[-_=.]?)[0-9]+")
_MAX_HEADER_BYTES = 100_000_000
_PROBE_BYTES = 1 << 20
_TIMESTAMP_PATTERN = re.compile(r"\.\d{8}-\d{6}\.\d+$")


class UserCheckpointMonitor:
    """Tracks the checkpoints that the program saves and loads itself. Owned by ``WorkerGroup``."""

    def __init__(self, context: AgentContext) -> None:
        self.reports: frozenset[UserCheckpointUse] = frozenset()
        self._context = context
        self._workers_started_s = 0.0
        self._first_step_s = 0.0
        """Unix time of the first step, or 0. Files written earlier are caches of the setup, not checkpoints."""
        self._has_moved_failed_load = False
        """Limits a failing setup to one move, so that a faulty program does not lose all its checkpoints in turn."""

    def begin_generation(self) -> None:
        """Record the start time of the new workers."""
        self._workers_started_s = time.time()

    def on_worker_message(self, message: LinkMessage) -> None:
        match message:
            case UserSaveStarted() if self._first_step_s:
                self.reports |= {UserCheckpointUse(use="saved")}
            case UserLoadStarted() if message.written_s > self._first_step_s:
                self.reports |= {UserCheckpointUse(use="loaded")}
            case SeekStarted():
                self._has_moved_failed_load = False
            case FirstStep():
                self._has_moved_failed_load = False
                if not self._first_step_s:
                    self._first_step_s = time.time()

    def move_torn(self, stopped_workers: Sequence[WorkerProcess]) -> None:
        """Move aside the torn checkpoints that the stopped workers were saving or failed to load.

        Saved directories are checked only for rank 0, because a directory is complete once rank 0 has finished with it.
        In quorum mode they are left in place, because other replicas may still be writing.
        """
        moved = []
        for worker in stopped_workers:
            saved_paths = filter(os.path.exists, worker.reported.saved_paths)
            owns_directories = worker.identity.rank == 0 and not self._context.is_quorum_mode
            moved += move_torn(saved_paths, move_directories=owns_directories)

        failed_loads = []
        for worker in stopped_workers:
            if worker.reported.loading_path and (worker.reported.failed or worker.exit_status()):
                failed_loads.append(worker.reported.loading_path)
        if not self._has_moved_failed_load:
            moved_loads = move_torn(failed_loads, unchanged_since=self._workers_started_s, keep_shards=True)
            if moved_loads:
                self._has_moved_failed_load = True
                moved += moved_loads

        for path in moved:
            self._context.events.emit("own_checkpoint_torn", stopped_workers[0].identity.generation, moved_to=path)


def move_torn(
    paths: Iterable[str],
    *,
    move_directories: bool = True,
    unchanged_since: float = float("inf"),
    keep_shards: bool = False,
) -> list[str]:
    """Move aside the checkpoints that are certainly incomplete.

    Args:
        paths: The checkpoint files and directories to examine.
        move_directories: If False, only single files are moved.
        unchanged_since: A Unix time. Checkpoints modified since then may still be in progress, and are not moved.
        keep_shards: Whether shards without metadata are kept even on a full disk. Unless this host was saving them,
            the metadata may be on another host's disk.

    Returns:
        The new path of each torn checkpoint, or an empty string if it was deleted because the disk is full.
    """
    moved = []
    for path in dict.fromkeys(paths):
        try:
            torn = _find_torn(Path(path))
            if torn is None or (torn.is_dir() and not move_directories):
                continue
            modified_s = max(entry.stat().st_mtime for entry in (torn, *torn.rglob("*")))
            if modified_s < unchanged_since:
                moved.append(_dispose_of(torn, keep_shards=keep_shards))
        except FileNotFoundError:  # Another agent has already moved the checkpoint.
            continue
        except OSError as error:
            log.warning(
                "the program's checkpoint %s may be incomplete, and cannot be moved: %s; move it away yourself if the "
                "program fails to load it",
                path,
                error,
            )
    return moved


def _find_torn(path: Path) -> Path | None:
    """Return the path or its enclosing step directory if the checkpoint is torn, and otherwise None."""
    if path.is_dir():
        is_torn = _lacks_dcp_metadata(path)
    elif path.is_file():
        is_torn = _is_truncated(path)
    else:
        is_torn = _is_missing_from_newest_step(path)

    if not is_torn:
        return None
    if _is_named_after_step(path.parent) and not _is_named_after_step(path):
        return path.parent
    return path


def _is_named_after_step(path: Path) -> bool:
    return _STEP_NAME_PATTERN.fullmatch(path.name) is not None


def _lacks_dcp_metadata(directory: Path) -> bool:
    names = [entry.name for entry in directory.iterdir()]
    if not names:
        return _is_named_after_step(directory)
    has_shards = any(name.endswith(".distcp") for name in names)
    return has_shards and not any(name.endswith(".metadata") for name in names)


def _is_missing_from_newest_step(path: Path) -> bool:
    """Return whether a missing file belongs in the newest step's directory, and exists for another step."""
    step_dirs = [entry for entry in path.parent.parent.iterdir() if _is_named_after_step(entry)]
    newest = max(step_dirs, key=lambda step_dir: int(re.sub(r"\D", "", step_dir.name)), default=None)
    return newest == path.parent and any((step_dir / path.name).exists() for step_dir in step_dirs)


def _is_truncated(path: Path) -> bool:
    """Return whether a ``torch.save`` (zip) or safetensors file is truncated. False for other formats."""
    size = path.stat().st_size
    with path.open("rb") as file:
        prefix = file.read(9)
        if b"PK\x03\x04".startswith(prefix[:4]):  # Also matches an empty file.
            return not zipfile.is_zipfile(file)

        header_bytes = int.from_bytes(prefix[:8], "little")
        if prefix[8:] != b"{" or header_bytes > _MAX_HEADER_BYTES:
            return False
        if size < 8 + header_bytes:
            return True
        try:
            header = json.loads(b"{" + file.read(header_bytes - 1))
            end_offsets = [tensor["data_offsets"][1] for name, tensor in header.items() if name != "__metadata__"]
            return bool(size < 8 + header_bytes + max(end_offsets, default=0))
        except (ValueError, LookupError, TypeError, RecursionError):  # Not a safetensors file.
            return False


def _dispose_of(torn: Path, *, keep_shards: bool) -> str:
    """Move a torn checkpoint aside, and delete what is not worth its space. Return its new path, if it has one."""
    unreadable = list(filter(_is_truncated, _files_in(torn))) if keep_shards else _unreadable_files(torn)
    earlier_copies = _earlier_copies(torn)
    needs_room = unreadable and not _has_room(torn.parent, sum(file.stat().st_size for file in unreadable))
    if needs_room:
        for file in unreadable:
            file.unlink()
        _remove_empty_directories(torn)
        log.warning("the program's checkpoint %s is incomplete and its disk is full; deleted its truncated files", torn)

    destination = ""
    if not needs_room or torn.exists():  # this raises FileNotFoundError if another agent was quicker
        destination = str(_move_aside(torn))
        log.warning("the program's checkpoint %s is incomplete, and was moved to %s", torn, destination)
    for earlier in earlier_copies:
        with contextlib.suppress(FileNotFoundError):  # Another agent is deleting the same copy.
            _delete_superseded(earlier, destination)
    return destination


def _files_in(path: Path) -> list[Path]:
    return [entry for entry in (path, *path.rglob("*")) if entry.is_file()]


def _unreadable_files(torn: Path) -> list[Path]:
    """Return the files of a torn checkpoint that are truncated, or are shards without their metadata."""
    files = _files_in(torn)
    shard_dirs = {file.parent for file in files if file.suffix == ".distcp"}
    orphaned_dirs = set(filter(_lacks_dcp_metadata, shard_dirs))
    return [
        file for file in files if (file.suffix == ".distcp" and file.parent in orphaned_dirs) or _is_truncated(file)
    ]


def _has_room(directory: Path, size_bytes: int) -> bool:
    """Return whether a save of this size could be repeated. A small write also finds an exhausted quota."""
    status = os.statvfs(directory)
    if status.f_blocks and status.f_bavail * status.f_frsize < size_bytes:
        return False
    try:
        with tempfile.TemporaryFile(dir=directory, prefix=".lmres-") as probe:
            probe.write(os.urandom(_PROBE_BYTES))
            probe.flush()
            os.fsync(probe.fileno())
    except OSError as error:
        return error.errno not in (errno.ENOSPC, errno.EDQUOT)
    return True


def _delete_superseded(earlier: Path, newer: str) -> None:
    """Delete the files of an earlier torn copy that are unreadable, or that the copy at ``newer`` has intact."""
    superseded = set(_unreadable_files(earlier))
    if newer:
        intact = set(_files_in(Path(newer))) - set(_unreadable_files(Path(newer)))
        superseded.update(file for file in _files_in(earlier) if newer / file.relative_to(earlier) in intact)
    for file in superseded:
        file.unlink()
    _remove_empty_directories(earlier)


def _remove_empty_directories(root: Path) -> None:
    for directory, _, _ in os.walk(root, topdown=False):
        if not any(Path(directory).iterdir()):
            Path(directory).rmdir()


def _destinations(path: Path) -> tuple[Path, Path]:
    """Return the preferred and the fallback destination of a checkpoint, without the timestamp."""
    parent = path.parent
    torn_dir = (parent if parent == Path.cwd() else parent.parent) / TORN_DIR_NAME
    return torn_dir / f"{parent.name}.{path.name}", parent / f".{TORN_DIR_NAME}.{path.name}"


def _earlier_copies(path: Path) -> list[Path]:
    copies: list[Path] = []
    for destination in _destinations(path):
        with contextlib.suppress(FileNotFoundError, PermissionError):  # Nothing was moved there.
            entries = destination.parent.iterdir()
            copies += (entry for entry in entries if _TIMESTAMP_PATTERN.sub("", entry.name) == destination.name)
    return copies


def _move_aside(path: Path) -> Path:
    timestamp = f"{time.strftime('%Y%m%d-%H%M%S')}.{time.time_ns() % 10**9:09d}"
    preferred, fallback = _destinations(path)
    try:
        preferred.parent.mkdir(exist_ok=True)
        return path.rename(f"{preferred}.{timestamp}")
    except OSError:  # The destination belongs to another user, is on another file system, or the disk is full.
        return path.rename(f"{fallback}.{timestamp}")
