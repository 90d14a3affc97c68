"""``tests/seconds.txt``: what each test costs, and the smallest check that runs it.

Under the name of a file stand its tests. A line has the check, the seconds, the number of cases, and a name:

    tests/sim/test_seeds.py
      default    6.10   60  test_seed              the first 60 cases of this function
      full      97.00  940  test_seed              all later ones
      full      14.20    1  test_large[large0]     a slow case has its own line
      all      ~60.00    1  test_large[large1]     an estimate

The seconds are those inside a check on two cores, where ``JOBS`` tests compete for the processor.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from tests.check import parts

FILE = parts.TESTS / "seconds.txt"
CHECKS = ("default", "full", "all")
"""Each runs the tests of those before it too."""
EACH = "each"
"""The check that completes the full one, so that every test function has run."""
BUDGET_MINUTES = {"default": 6, "full": 80}
"""The duration of each check on two idle cores, without the installation. Tests adapt to it, not the reverse."""
COLLECT_S_PER_FILE = 0.2
"""How long the processes of a check take to start and collect their tests."""
JOBS = 3
"""On two cores. Tests with processes wait for about a third of their time."""
SLOW_S = 1.0
HEAD = """\
# The check that runs each test, its seconds inside a check on two cores (~: estimated), and its number of cases.
# To move a test to another check, change the first word. To measure: bash tests/run.sh --renew [--full | TESTS]
"""


@dataclass(frozen=True)
class Line:
    """``test``: the id of a case, or that of a function. ``seconds``: of all ``cases`` together."""

    check: str
    seconds: float
    cases: int
    test: str
    is_estimate: bool = False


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
                test = f"{file}::{name.rstrip()}"
                lines.append(Line(check, float(seconds.lstrip("~")), int(cases), test, seconds.startswith("~")))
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
        line = next(own) if own else Line(parts.first_check(test), 0.0, 1, test, is_estimate=True)
        check = line.check
        if test not in shares:
            check = min(check, renamed.get(function_of(test), check), key=CHECKS.index)
        found[test] = replace(line, check=check, test=test)
    return found


def _shares(lines: list[Line]) -> Iterator[Line]:
    """Yield a line for each case. The last line also stands for cases that were added."""
    for line in lines:
        share = replace(line, seconds=line.seconds / line.cases, cases=1)
        yield from itertools.repeat(share, line.cases)
    yield from itertools.repeat(share)


def with_measurements(cases: Mapping[str, Line], measured: Mapping[str, float]) -> dict[str, Line]:
    """Return the lines of these cases with new seconds. A new case goes to the first check whose budget it fits."""
    renewed = dict(cases)
    new = []
    for test in filter(measured.__contains__, cases):
        renewed[test] = replace(cases[test], seconds=max(measured[test], 0.01), is_estimate=False)
        if cases[test].seconds == 0:
            new.append(renewed[test])
            renewed[test] = replace(renewed[test], check="all")

    room_s = {
        check: 60 * (budget - minutes(select(check, renewed.values()))) for check, budget in BUDGET_MINUTES.items()
    }
    for line in sorted(new, key=lambda line: line.seconds):
        first = line.check if line.seconds < SLOW_S else max(line.check, "full", key=CHECKS.index)
        checks = [check for check in CHECKS[CHECKS.index(first) :] if check in room_s]
        while checks and any(room_s[check] < elapsed_s(line) for check in checks):
            checks.pop(0)
        for check in checks:
            room_s[check] -= elapsed_s(line)
        renewed[line.test] = replace(line, check=checks[0] if checks else "all")
    return renewed


def write(cases: Mapping[str, Line], path: Path = FILE) -> None:
    """Write the lines of all cases, and join the quick ones of a function."""
    rows = []
    for file, of_file in itertools.groupby(cases.values(), lambda line: file_of(line.test)):
        rows.append(f"\n{file}")
        for _, of_function in itertools.groupby(of_file, lambda line: function_of(line.test)):
            for line in _joined(list(of_function)):
                seconds = f"{'~' if line.is_estimate else ''}{line.seconds:.2f}"
                rows.append(f"  {line.check:7}{seconds:>8}{line.cases:5}  {line.test.partition('::')[2]}")
    path.write_text(HEAD + "\n".join(rows) + "\n", encoding="utf-8")


def _joined(cases: list[Line]) -> Iterator[Line]:
    quick = (each for each in cases if each.seconds < SLOW_S)
    for (check, is_estimate), same in itertools.groupby(quick, lambda each: (each.check, each.is_estimate)):
        seconds = [each.seconds for each in same]
        yield Line(check, sum(seconds), len(seconds), function_of(cases[0].test), is_estimate)
    yield from (each for each in cases if each.seconds >= SLOW_S)


def select(check: str, lines: Iterable[Line]) -> list[Line]:
    """Return the lines that a check runs."""
    if check == EACH:
        return _one_of_each(list(lines))
    return [line for line in lines if includes(check, line)]


def _one_of_each(lines: list[Line]) -> list[Line]:
    """Return the quickest case of each function that has no case in the full check."""
    covered = {function_of(line.test) for line in select("full", lines)}
    quickest: dict[str, Line] = {}
    for line in sorted(lines, key=lambda line: line.seconds / line.cases):
        if function_of(line.test) not in covered:
            quickest.setdefault(function_of(line.test), replace(line, seconds=line.seconds / line.cases, cases=1))
    return list(quickest.values())


def elapsed_s(line: Line) -> float:
    """Return the time that a line adds to a check."""
    return line.seconds if parts.runs_alone(line.test) else line.seconds / JOBS


def minutes(lines: Collection[Line]) -> float:
    """Return how long it takes to run these lines on two idle cores."""
    collect_s = COLLECT_S_PER_FILE * len({file_of(line.test) for line in lines})
    return (collect_s + sum(map(elapsed_s, lines))) / 60
