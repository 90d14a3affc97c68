"""What this node's workers report of the program's own checkpoints, and the torn ones that must go before a start.

Each later start would fail in loading a checkpoint that a kill has torn. Only what is certainly incomplete is moved,
and nothing is deleted:

- a folder of ``torch.distributed.checkpoint`` without its metadata;
- a file of ``torch.save`` or safetensors that ends too early;
- a folder that is named after a step, if it has such a file, or is the newest and lacks one that the others have.

It goes to ``lmres-torn`` beside the folder that it was in, since a program may take any entry there for a checkpoint.
"""

import json
import logging
import os
import re
import time
import zipfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from lmres.link.messages import FirstStep, LinkMessage, ProgramLoads, ProgramSaves, Seeks
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.protocol.records import OwnCheckpoint
from lmres.rendezvous.workers.process import WorkerProcess

log = logging.getLogger("lmres")

FOLDER = "lmres-torn"
_OF_A_STEP = re.compile(r"(?i)((?:global_)?(?:step|iter|iteration|checkpoint|ckpt|epoch)[-_=.]?)[0-9]+")
_MAX_HEADER_BYTES = 100_000_000


class OwnCheckpointWatch:
    """Follows the checkpoints that the program itself saves and loads. ``WorkerGroup`` owns it."""

    def __init__(self, context: AgentContext) -> None:
        self.facts: frozenset[OwnCheckpoint] = frozenset()
        self._context = context
        self._began_s = 0.0
        self._first_step_s = 0.0
        """What was written before it is no checkpoint, but a cache of the set-up."""
        self._has_moved_load = False
        """A set-up is tried only once without a checkpoint, or a wrong program would lose them all in turn."""

    def begin(self) -> None:
        """Note that workers start."""
        self._began_s = time.time()

    def reported(self, message: LinkMessage) -> None:
        match message:
            case ProgramSaves() if self._first_step_s:
                self.facts |= {OwnCheckpoint(use="saved")}
            case ProgramLoads() if message.written_s > self._first_step_s:
                self.facts |= {OwnCheckpoint(use="loaded")}
            case Seeks():
                self._has_moved_load = False
            case FirstStep():
                self._has_moved_load = False
                if not self._first_step_s:
                    self._first_step_s = time.time()

    def move_torn(self, stopped: Sequence[WorkerProcess]) -> None:
        """A folder is complete when rank 0 is done with it. Other replicas may still write, though."""
        moved = []
        for worker in stopped:
            saved_paths = filter(os.path.exists, worker.reported.saves)
            owns_directories = worker.place.rank == 0 and not self._context.is_replica
            moved += move_torn(saved_paths, moves_folders=owns_directories)

        failed_loads = []
        for worker in stopped:
            if worker.reported.loads and (worker.reported.failed or worker.exit_status()):
                failed_loads.append(worker.reported.loads)
        if not self._has_moved_load:
            moved_loads = move_torn(failed_loads, unchanged_since=self._began_s)
            if moved_loads:
                self._has_moved_load = True
                moved += moved_loads

        for path in moved:
            self._context.events.emit("own_checkpoint_torn", stopped[0].place.generation, moved_to=path)


def move_torn(paths: Iterable[str], *, moves_folders: bool = True, unchanged_since: float = float("inf")) -> list[str]:
    """Move those of these checkpoints that are torn, and return their new places.

    ``unchanged_since``: Unix seconds; one that has changed later may still be written, and stays.
    """
    moved = []
    for path in dict.fromkeys(paths):
        try:
            torn = _torn(Path(path))
            if torn is None or (torn.is_dir() and not moves_folders):
                continue
            modified_s = max(entry.stat().st_mtime for entry in (torn, *torn.rglob("*")))
            if modified_s < unchanged_since:
                destination = str(_move(torn))
                moved.append(destination)
                log.warning("the program's checkpoint %s is incomplete, and was moved to %s", torn, destination)
        except FileNotFoundError:  # another agent has moved it
            continue
        except OSError as error:
            log.warning(
                "the program's checkpoint %s may be incomplete, and cannot be moved: %s; move it away yourself if the "
                "program fails to load it",
                path,
                error,
            )
    return moved


def _torn(path: Path) -> Path | None:
    """Return what must be moved."""
    if path.is_dir():
        is_torn = _lacks_dcp_metadata(path)
    elif path.is_file():
        is_torn = _ends_early(path)
    else:
        is_torn = _is_missing_from_newest_step(path)

    if not is_torn:
        return None
    if _is_named_after_step(path.parent) and not _is_named_after_step(path):
        return path.parent
    return path


def _is_named_after_step(path: Path) -> bool:
    return _OF_A_STEP.fullmatch(path.name) is not None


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


def _ends_early(path: Path) -> bool:
    size = path.stat().st_size
    with path.open("rb") as file:
        prefix = file.read(9)
        if b"PK\x03\x04".startswith(prefix[:4]):  # also if it is empty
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
        except (ValueError, LookupError, TypeError):  # it is of another format
            return False


def _move(path: Path) -> Path:
    name = f"{path.name}.{time.strftime('%Y%m%d-%H%M%S')}"
    parent = path.parent
    if parent == Path.cwd():
        torn_dir = parent / FOLDER
    else:
        torn_dir = parent.parent / FOLDER
    try:
        torn_dir.mkdir(exist_ok=True)
        return path.rename(torn_dir / name)
    except OSError:  # that folder is of another user or file system
        return path.rename(parent / f".{FOLDER}.{name}")
