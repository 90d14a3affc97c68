"""Move a checkpoint of the program out of its way if a kill has torn it. Each later start would fail in loading it.

Only what is certainly incomplete is moved, and nothing is deleted:

- a folder of ``torch.distributed.checkpoint`` without its metadata;
- a file of ``torch.save`` or safetensors that ends too early;
- a folder that is named after a step, if it has such a file, or is the newest and lacks one that the others have.

It goes to ``lmres-torn`` beside the folder that it was in, since a program may take any entry there for a checkpoint.
"""

from __future__ import annotations

import json
import logging
import re
import time
import zipfile
from collections.abc import Iterable
from pathlib import Path

log = logging.getLogger("lmres")

FOLDER = "lmres-torn"
_OF_A_STEP = re.compile(r"(?i)((?:global_)?(?:step|iter|iteration|checkpoint|ckpt|epoch)[-_=.]?)[0-9]+")
_MAX_HEADER_BYTES = 100_000_000


def move_torn(paths: Iterable[str], *, moves_folders: bool = True, unchanged_since: float = float("inf")) -> list[str]:
    """Move those of these checkpoints that are torn, and return their new places.

    ``unchanged_since``: Unix seconds; one that has changed later may still be written, and stays.
    """
    moved = []
    for path in dict.fromkeys(paths):
        try:
            torn = _torn(Path(path))
            if torn is not None and (moves_folders or not torn.is_dir()) and _changed(torn) < unchanged_since:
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


def _changed(path: Path) -> float:
    paths: list[Path] = [path, *(path.rglob("*") if path.is_dir() else ())]
    return max(each.stat().st_mtime for each in paths)


def _move(path: Path) -> Path:
    name, around = f"{path.name}.{time.strftime('%Y%m%d-%H%M%S')}", path.parent
    folder = (around if around == Path.cwd() else around.parent) / FOLDER
    try:
        folder.mkdir(exist_ok=True)
        return path.rename(folder / name)
    except OSError:  # that folder is of another user or file system
        return path.rename(around / f".{FOLDER}.{name}")
