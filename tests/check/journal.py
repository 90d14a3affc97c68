"""The newest result of each test in this environment. It outlives edits, and is written as the results come."""

from __future__ import annotations

import json
import os
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.check.parts import PARTS, part_of

OUTCOMES = ("passed", "failed", "skipped")
THOROUGH = "LMRES_TESTS_THOROUGH"
"""With this variable, tests try more steps and new examples."""


@dataclass(frozen=True)
class Result:
    """``test``: the id of a case, or a file that could not be collected. ``time``: Unix seconds of its end."""

    test: str
    outcome: str
    seconds: float
    time: float
    is_thorough: bool = False


def read(path: Path) -> dict[str, Result]:
    """Return the newest result of each test. An interruption may have cut a line."""
    lines = path.read_text().splitlines() if path.exists() else []
    return {each["test"]: Result(**each) for each in (json.loads(line) for line in lines if line.endswith("}"))}


def append(path: Path, test: str, outcome: str, seconds: float) -> None:
    with path.open("a") as file:
        file.write("\n" + json.dumps(asdict(Result(test, outcome, seconds, time.time(), THOROUGH in os.environ))))


def replace(path: Path, results: Iterable[Result]) -> None:
    path.write_text("\n".join(json.dumps(asdict(each)) for each in results))


def table(results: list[Result]) -> str:
    """Return a line for each part that has run, and one for all. The time of a part is the sum of its tests' times."""
    lines = [f"{'part':20}" + "".join(f"{each:>9}" for each in (*OUTCOMES, "minutes"))]
    for part in PARTS:
        if own := [each for each in results if part_of(each.test) == part]:
            counts, minutes = Counter(each.outcome for each in own), sum(each.seconds for each in own) / 60
            lines.append(f"{part:20}" + "".join(f"{counts[each]:9}" for each in OUTCOMES) + f"{minutes:9.1f}")
    counts = Counter(each.outcome for each in results)
    return "\n".join([*lines, "total: " + ", ".join(f"{counts[each]} {each}" for each in OUTCOMES)])
