"""Match the files of several runs, although their names differ.

Each part of a path is matched among its siblings:

* A name that not all reference runs have, such as one with a timestamp, becomes ``*`` with its suffix.
* A name that only the run with faults has stands for an older sibling, if they differ in their digits alone. A setup
  that makes ``version_0`` makes ``version_1`` when it runs again.

Several files of one run can so get the same name.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

_Path = tuple[str, ...]
_EARLIER_PART = re.compile(r"\.before-restart-\d+$")
"""lmres keeps the beginning of a compressed log under such a name."""


@dataclass(frozen=True, slots=True)
class Match:
    """The files that have one name after the matching, each list from the oldest to the newest.

    Attributes:
        name: The common name.
        references: The files of each reference run.
        found: The files of the run with faults.
        is_outdated: Whether all of these are in folders that a restart has replaced by others.
    """

    name: str
    references: list[list[str]]
    found: list[str]
    is_outdated: bool


@dataclass(frozen=True, slots=True)
class _File:
    path: str
    rest: _Path
    is_outdated: bool = False


def match_names(references: Sequence[Iterable[str]], found: Iterable[str]) -> list[Match]:
    """Match the paths of the runs. Each run lists its files from the oldest to the newest."""
    runs = [
        [_File(path, tuple(_EARLIER_PART.sub("", path).split("/"))) for path in run] for run in (*references, found)
    ]
    return sorted(_match_below((), runs), key=lambda match: match.name)


def _wildcard(name: str) -> str:
    suffix = re.search(r"\.[A-Za-z]+$", name)
    return f"*{suffix[0]}" if suffix else "*"


def _without_digits(name: str) -> str:
    return re.sub(r"[-_]?\d+", "", name)


def _match_below(prefix: _Path, runs: Sequence[Sequence[_File]]) -> Iterator[Match]:
    *reference_ends, found_ends = ([file for file in run if not file.rest] for run in runs)
    if found_ends or any(reference_ends):
        paths = [[file.path for file in files] for files in reference_ends]
        is_outdated = all(file.is_outdated for file in found_ends)
        yield Match("/".join(prefix), paths, [file.path for file in found_ends], is_outdated)

    # For each run, the position of the newest file below each name.
    ages = [{file.rest[0]: position for position, file in enumerate(run) if file.rest} for run in runs]
    common = set(ages[0]).intersection(*ages[1:-1])
    wildcards = {_wildcard(name) for names in ages[:-1] for name in names if name not in common}
    siblings = defaultdict(list)
    for name in common:
        siblings[_without_digits(name)].append(name)

    def common_name(name: str, age: dict[str, int]) -> str:
        if name in common:
            return name
        if _wildcard(name) in wildcards:
            return _wildcard(name)
        older = siblings[_without_digits(name)]
        is_successor = len(older) == 1 and age.get(older[0], age[name]) < age[name]
        return older[0] if is_successor else name

    groups: dict[str, list[list[_File]]] = defaultdict(lambda: [[] for _ in runs])
    for index, (run, age) in enumerate(zip(runs, ages, strict=True)):
        newest = {common_name(name, age): name for name in sorted(age, key=age.__getitem__)}
        for file in run:
            if file.rest:
                name = common_name(file.rest[0], age)
                is_outdated = file.is_outdated or (len(file.rest) > 1 and newest[name] != file.rest[0])
                groups[name][index].append(_File(file.path, file.rest[1:], is_outdated))
    for name, group in groups.items():
        yield from _match_below((*prefix, name), group)
