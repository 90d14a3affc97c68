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
                self._has_moved_load, self._first_step_s = False, self._first_step_s or time.time()

    def move_torn(self, stopped: Sequence[WorkerProcess]) -> None:
        """A folder is complete when rank 0 is done with it. Other replicas may still write, though."""
        moved = []
        is_alone = not self._context.is_replica
        for worker in stopped:
            moved += move_torn(
                filter(os.path.exists, worker.reported.saves), moves_folders=is_alone and worker.place.rank == 0
            )
        failed = [w.reported.loads for w in stopped if w.reported.loads and (w.reported.failed or w.exit_status())]
        if not self._has_moved_load and (found := move_torn(failed, unchanged_since=self._began_s)):
            self._has_moved_load = True
            moved = moved + found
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
            if max(each.stat().st_mtime for each in (torn, *torn.rglob("*"))) < unchanged_since:
                moved.append(str(_move(torn)))
                log.warning("the program's checkpoint %s is incomplete, and was moved to %s", torn, moved[-1])
        except FileNotFoundError:  # another agent has moved it
            continue
        except OSError as error:
            log.warning("the program's checkpoint %s may be incomplete, and can not be moved: %s", path, error)
    return moved


def _torn(path: Path) -> Path | None:
    """Return what must be moved."""
    named = _OF_A_STEP.fullmatch(path.parent.name)
    if path.is_dir():
        names = [each.name for each in path.iterdir()]
        is_begun = any(name.endswith(".distcp") for name in names) if names else _OF_A_STEP.fullmatch(path.name)
        is_torn = bool(is_begun) and not any(name.endswith(".metadata") for name in names)
    elif path.is_file():
        is_torn = _ends_early(path)
    else:
        steps = [each for each in path.parent.parent.iterdir() if named and _OF_A_STEP.fullmatch(each.name)]
        newest = max(steps, key=lambda each: int(re.sub(r"\D", "", each.name)), default=None)
        is_torn = newest == path.parent and any((each / path.name).exists() for each in steps)
    return (path.parent if named and not _OF_A_STEP.fullmatch(path.name) else path) if is_torn else None


def _ends_early(path: Path) -> bool:
    size = path.stat().st_size
    with path.open("rb") as file:
        first = file.read(9)
        if b"PK\x03\x04".startswith(first[:4]):  # also if it is empty
            return not zipfile.is_zipfile(file)
        length = int.from_bytes(first[:8], "little")
        if first[8:] != b"{" or length > _MAX_HEADER_BYTES:
            return False
        if size < 8 + length:
            return True
        try:
            header = json.loads(b"{" + file.read(length - 1))
            ends = [each["data_offsets"][1] for name, each in header.items() if name != "__metadata__"]
            return bool(size < 8 + length + max(ends, default=0))
        except (ValueError, LookupError, TypeError):  # it is of another format
            return False


def _move(path: Path) -> Path:
    name = f"{path.name}.{time.strftime('%Y%m%d-%H%M%S')}"
    around = path.parent
    folder = (around if around == Path.cwd() else around.parent) / FOLDER
    try:
        folder.mkdir(exist_ok=True)
        return path.rename(folder / name)
    except OSError:  # that folder is of another user or file system
        return path.rename(around / f".{FOLDER}.{name}")
