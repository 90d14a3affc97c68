"""The files that ``scratch_files.py`` trains on."""

import json
import random
from pathlib import Path


def write_copy(folder: Path, count: int, *, stale: int | None = None) -> str:
    """Write the same samples into any folder, except for the one with the number ``stale``. Return the folder."""
    (folder / "train").mkdir(parents=True)
    numbers = random.Random(0)
    for index in range(count):
        sample = [numbers.random() for _ in range(4)]
        (folder / "train" / f"{index:03}.json").write_text(json.dumps(sample[::-1] if index == stale else sample))
    return str(folder)
