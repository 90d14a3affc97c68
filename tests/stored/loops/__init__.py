"""States of ``programs/loops.py`` in format 4. ``python -m tests.stored.loops`` lets the release write them again."""

from __future__ import annotations

import sys
import tarfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
PROGRAM = HERE.parent / "programs" / "loops.py"
ARCHIVE = HERE / "format-4.tar.xz"
RELEASE = "f0b2539f"
STEPS = {
    "own_optimizers": (7, 8, 14, 17),
    "endless": (12,),
    "equal_calls": (7, 9),
    "other_names": (14,),
    "same_names": (3, 9),
    "whiles": (8,),
    "turns": (6, 9),
    "stages": (14,),
    "uncounted": (9,),
    "mapped": (9,),
    "recursive": (9,),
    "library": (9,),
    "unknown_library": (9,),
    "ignite": (9,),
    "mmengine": (9,),
    "lightning": (3,),
}
ENVIRONMENTS = {"ignite": "libraries", "mmengine": "libraries", "lightning": "frameworks"}


def python_of(shape: str) -> Path:
    return Path(sys.prefix, ENVIRONMENTS[shape], "bin", "python") if shape in ENVIRONMENTS else Path(sys.executable)


def unpack(shape: str, folder: Path) -> Path:
    """Return a folder with the images of this shape, as ``resume_kit`` reads them."""
    folder.mkdir()
    with tarfile.open(ARCHIVE) as archive:
        for entry in archive:
            if entry.name.startswith(f"{shape}/"):
                (folder / Path(entry.name).name).write_bytes(archive.extractfile(entry).read())
    return folder
