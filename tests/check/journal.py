"""The newest result of each test in this environment, with the commit that was tested."""

from __future__ import annotations

import json
import subprocess
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.check.parts import PARTS, ROOT, part_of

OUTCOMES = ("passed", "flaky", "failed", "skipped", "missing")
"""``flaky``: passed after a failure on the same commit. ``skipped`` and ``missing``: see ``skips``."""
GOOD = ("passed", "flaky", "skipped")
EDITED = "-edited"


@dataclass(frozen=True)
class Result:
    """``test``: the id of a case, or a file that could not be collected. ``time``: Unix seconds of its end."""

    test: str
    outcome: str
    commit: str
    seconds: float
    time: float


def git(*arguments: str) -> str | None:
    """Return what a git command prints, or None if it fails."""
    command = ["git", "--no-optional-locks", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    return None if done.returncode else done.stdout.strip()


def present_commit() -> str:
    """Return the commit that is checked out, with ``EDITED`` if the files differ from it."""
    return (git("rev-parse", "HEAD") or "unknown") + EDITED * (git("status", "--porcelain") != "")


def commits_since(first: str) -> list[str]:
    """Return ``first`` and the commits that lead from it to the present one, or none if it is no ancestor."""
    if git("merge-base", "--is-ancestor", first, "HEAD") is None:
        return []
    return f"{git('rev-parse', first + '^{commit}')} {git('rev-list', '--ancestry-path', f'{first}..HEAD')}".split()


def read(path: Path) -> dict[str, Result]:
    """Return the newest result of each test. An interruption may have cut a line."""
    lines = path.read_text().splitlines() if path.exists() else []
    return {each["test"]: Result(**each) for each in (json.loads(line) for line in lines if line.endswith("}"))}


def append(path: Path, result: Result) -> None:
    with path.open("a") as file:
        file.write("\n" + json.dumps(asdict(result)))


def replace(path: Path, results: Iterable[Result]) -> None:
    path.write_text("\n".join(json.dumps(asdict(each)) for each in results))


def table(results: Collection[Result]) -> str:
    """Return the flaky tests, the commits, and the counts. The time of a part is the sum of its tests' times."""
    lines = [f"flaky: {each.test}" for each in results if each.outcome == "flaky"]
    commits = Counter(each.commit for each in results)
    lines += [f"{count} results are of commit {commit}" for commit, count in commits.items()]
    lines.append(f"{'part':20}" + "".join(f"{each:>9}" for each in (*OUTCOMES, "minutes")))
    for part in PARTS:
        if own := [each for each in results if part_of(each.test) == part]:
            counts, minutes = Counter(each.outcome for each in own), sum(each.seconds for each in own) / 60
            lines.append(f"{part:20}" + "".join(f"{counts[each]:9}" for each in OUTCOMES) + f"{minutes:9.1f}")
    counts = Counter(each.outcome for each in results)
    shown = [each for each in OUTCOMES if counts[each] or each in ("passed", "failed", "skipped")]
    return "\n".join([*lines, "total: " + ", ".join(f"{counts[each]} {each}" for each in shown)])
