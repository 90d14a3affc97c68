"""``tests/seconds.txt``: what each test costs, and the smallest check that runs it.

Under the name of a file stand its tests. A line has the check, the seconds, the number of cases, and a name:

    tests/sim/test_seeds.py
      default    6.10   60  test_seed              the first 60 cases of this function
      full      97.00  940  test_seed              all later ones
      full      14.20    1  test_large[large0]     a slow case has its own line
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.check import parts

FILE = parts.TESTS / "seconds.txt"
CHECKS = ("default", "full", "all")
"""Each runs the tests of those before it too."""
BUDGETS_S = {"default": 1650, "full": 26000}
"""For the sum of a check's tests. ``JOBS`` of them run at a time, and a test that runs alone counts for so many."""
JOBS = 3
"""On two cores. Tests with processes wait for about a third of their time."""
SLOW_S = 1.0
HEAD = """\
# The check that runs each test, its seconds on two cores (0: not measured), and its number of cases.
# To move a test to another check, change the first word. To measure: bash tests/run.sh --renew [--full | TESTS]
"""


@dataclass(frozen=True)
class Line:
    """``test``: the id of a case, or that of a function. ``seconds``: of all ``cases`` together."""

    check: str
    seconds: float
    cases: int
    test: str


def function_of(test: str) -> str:
    return test.partition("[")[0]


def file_of(test: str) -> str:
    return test.partition("::")[0]


def includes(check: str, line: Line) -> bool:
    return CHECKS.index(line.check) <= CHECKS.index(check)


def read(path: Path = FILE) -> list[Line]:
    lines, file = [], ""
    for number, text in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        match text.split(maxsplit=3):
            case words if not words or words[0].startswith("#"):
                pass
            case [name] if name.endswith(".py"):
                file = name
            case [check, seconds, cases, name] if file and check in CHECKS and cases.isdigit():
                lines.append(Line(check, float(seconds), int(cases), f"{file}::{name.rstrip()}"))
            case _:
                expected = f"a file, or below one: {'|'.join(CHECKS)} SECONDS CASES NAME"
                raise ValueError(f"{path}:{number}: found {text!r}; expected {expected}")
    return lines


def of_cases(tests: Iterable[str], lines: Iterable[Line]) -> dict[str, Line]:
    """Return a line for each of these cases, which are in the order of their collection."""
    named: dict[str, list[Line]] = defaultdict(list)
    for line in lines:
        named[line.test].append(line)
    shares = {name: _shares(own) for name, own in named.items()}
    found, tests = {}, dict.fromkeys(tests)
    # A case that was renamed must not leave its check, so all that have no line of their own join that.
    renamed = {function_of(name): own[0].check for name, own in named.items() if "[" in name and name not in tests}
    for test in tests:
        own = shares.get(test) or shares.get(function_of(test))
        check, seconds = next(own) if own else (parts.first_check(test), 0.0)
        if test not in shares:
            check = min(check, renamed.get(function_of(test), check), key=CHECKS.index)
        found[test] = Line(check, seconds, 1, test)
    return found


def _shares(lines: list[Line]) -> Iterator[tuple[str, float]]:
    """Yield the check and the seconds of each case. The last line also stands for cases that were added."""
    for line in lines:
        yield from itertools.repeat((line.check, line.seconds / line.cases), line.cases)
    yield from itertools.repeat((lines[-1].check, lines[-1].seconds / lines[-1].cases))


def write(cases: Mapping[str, Line], path: Path = FILE) -> None:
    """Write the lines of all cases, and join the quick ones of a function."""
    rows = []
    for file, of_file in itertools.groupby(cases.values(), lambda line: file_of(line.test)):
        rows.append(f"\n{file}")
        for _, of_function in itertools.groupby(of_file, lambda line: function_of(line.test)):
            for line in _joined(list(of_function)):
                rows.append(f"  {line.check:7}{line.seconds:8.2f}{line.cases:5}  {line.test.partition('::')[2]}")
    path.write_text(HEAD + "\n".join(rows) + "\n", encoding="utf-8")


def _joined(cases: list[Line]) -> Iterator[Line]:
    for check, same in itertools.groupby((each for each in cases if each.seconds < SLOW_S), lambda each: each.check):
        seconds = [each.seconds for each in same]
        yield Line(check, sum(seconds), len(seconds), function_of(cases[0].test))
    yield from (each for each in cases if each.seconds >= SLOW_S)


def cost_s(check: str, lines: Iterable[Line]) -> float:
    """Return what a check takes of its budget."""
    return sum(line.seconds * (JOBS if parts.runs_alone(line.test) else 1) for line in lines if includes(check, line))
