"""Compare the program's Python values after fast-forward with the values from before the restart.

Values that differ in every process are ignored: those whose names may come from a clock (``clocks``), and those that
identify the process itself, such as its process id, its master port, or its generation. So are values that only this
process has, variables that it has not assigned, and the parameter groups, which belong to the optimizers' state.

Every other difference has one of these kinds:

=========== ======================================================================= ==================================
kind        value                                                                   at the restore
=========== ======================================================================= ==================================
``loop``    the variable of a running ``for`` loop                                  stays: its iterator is elsewhere
``name``    a path or a part of one; a count of files that the set-up has made      stays, and is no training state
``setting`` any other value that the loop has not changed in either process         stays: the user may have changed it
``derived`` a value that differed already when the loop began                       stays: it follows from a setting
``listed``  it comes from a listing of files                                        written back; no training state
``value``   any other                                                               written back
=========== ======================================================================= ==================================

A program that has loaded its own checkpoint has another set-up than before (its first step, its best loss). There only
numbers of the command line count as settings.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_VARIABLE = re.compile(r"[^.]*\.[A-Za-z_0-9]*")
_KEYS = re.compile(r"\[[^]]*\]")
_GROUP = "['params'].len"
MISSING = "(absent)"
MIN_TELLING = 4
"""Shorter texts, such as a generation, look like any counter and identify no process."""

Kind = Literal["loop", "name", "setting", "derived", "listed", "value"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    path: str
    then: Any
    now: Any
    kind: Kind = "value"

    def __str__(self) -> str:
        verb = "but the repeated loop gave" if self.kind == "value" else "is"
        return f"{readable(self.path)} was {_short(self.then)}, {verb} {_short(self.now)}"


class Values(NamedTuple):
    """The plain values of one process by path, when its loop began and at the step to restore. ``life``: the texts that
    identify the process, by label. ``numbers``: those of its command line, by option."""

    first: Mapping[str, Any]
    last: Mapping[str, Any]
    life: Mapping[str, str] = {}
    numbers: Mapping[str, float] = {}

    def is_settled(self, path: str) -> bool:
        return path in self.first and same(self.first[path], self.last.get(path, MISSING))


class Origins(NamedTuple):
    """The names that the source assigns from a clock, from a listing of files, and from the environment variables that
    identify a process. ``exists``: whether a text is the name of a file."""

    clock: Collection[str] = ()
    listing: Collection[str] = ()
    life: Collection[str] = ()
    exists: Callable[[str], bool] = lambda text: False


def unequal(then: Values, now: Values, assigned: Collection[str]) -> list[str]:
    """Return the paths whose values differ. ``assigned``: the variables that this process has."""
    paths = [path for path, value in then.last.items() if not same(value, now.last.get(path, MISSING))]
    if not paths:
        return []
    groups = tuple(path.removesuffix(_GROUP) + "[" for path in then.last if path.endswith(_GROUP))
    return sorted(
        path
        for path in paths
        if not path.startswith(groups)
        and (path in now.last or (variable(path) in assigned and not then.is_settled(path)))
    )


def differences(
    paths: Sequence[str], then: Values, now: Values, origins: Origins, *, loops: Collection[str], has_own_start: bool
) -> list[Difference]:
    """Return those of the unequal ``paths`` that may matter. ``loops``: the paths of running loops' variables."""
    found = []
    lives = [(then.life[label], now.life[label]) for label in sorted(then.life.keys() & now.life.keys())]
    typed = {number for _, number in then.numbers.items() ^ now.numbers.items()}
    inside = tuple(path + letter for path in loops for letter in ".[")
    files = [str(text) for path in paths for text in (then.last[path], now.last.get(path)) if _is_file(text, origins)]
    for path in paths:
        a, b = then.last[path], now.last.get(path, MISSING)
        is_setting = then.is_settled(path) and now.is_settled(path)
        least = 1 if has_name(path, origins.life, in_keys=True) else MIN_TELLING
        kind: Kind
        if _differ_by_process(a, b, [pair for pair in lives if min(map(len, pair)) >= least]):
            continue
        if path in loops and type(a) is type(b) is int:
            kind = "loop"
        elif is_setting and any(type(each) in (int, float) and each in typed for each in (a, b)):
            kind = "setting"
        elif has_name(path, origins.clock, in_keys=True):
            continue
        elif path in loops or (path.startswith(inside) and "/" not in f"{a}{b}"):
            kind = "loop"
        elif a in files or b in files or (is_setting and any(_is_name(each, files) for each in (a, b))):
            kind = "name"
        elif has_name(path, origins.listing):
            kind = "name" if is_setting else "listed"
        elif has_own_start and is_setting:
            continue
        elif has_own_start or same(then.first.get(path), now.first.get(path)):
            kind = "value"
        else:
            kind = "setting" if is_setting else "derived"
        found.append(Difference(path=path, then=a, now=b, kind=kind))
    return sorted(found, key=lambda each: each.kind != "loop")


def _is_file(value: Any, origins: Origins) -> bool:
    return isinstance(value, str) and ("/" in value or origins.exists(value))


def _is_name(value: Any, files: Sequence[str]) -> bool:
    """Return whether a setting is a part of a path that differs, or a text so long that only its hash is known."""
    return isinstance(value, (list, tuple)) or (isinstance(value, str) and any(value in file for file in files))


def one_of_each(found: Iterable[Difference]) -> list[Difference]:
    """Return only the first difference within each list or dictionary."""
    firsts: dict[str, Difference] = {}
    for each in found:
        firsts.setdefault(_KEYS.sub("", each.path).removesuffix(".len"), each)
    return list(firsts.values())


def has_name(path: str, names: Collection[str], *, in_keys: bool = False) -> bool:
    """Return whether a variable or an attribute in this path has one of the names, or with ``in_keys`` a key."""
    below = path.partition(".")[2]
    return any(name in names for name in _NAME.findall(below if in_keys else _KEYS.sub("", below)))


def variable(path: str) -> str:
    """Return the variable that a path begins with, including its function."""
    match = _VARIABLE.match(path)
    return match.group() if match is not None else path


def same(a: Any, b: Any) -> bool:
    """Return whether two values are equal and of the same type. NaN equals NaN."""
    if isinstance(a, (list, tuple)) and isinstance(b, (list, tuple)):
        return len(a) == len(b) and all(same(x, y) for x, y in zip(a, b, strict=True))
    if type(a) is not type(b):
        return False
    if isinstance(a, float):
        return a == b or (math.isnan(a) and math.isnan(b))
    return bool(a == b)


def _differ_by_process(a: Any, b: Any, lives: Sequence[tuple[str, str]]) -> bool:
    """Return whether two values differ only in texts that identify their processes."""
    if type(a) is not type(b) or not isinstance(a, (int, str)) or isinstance(a, bool):
        return False
    if (str(a), str(b)) in lives:
        return True
    if not isinstance(a, str) or b is MISSING:
        return False
    pieces = re.compile("|".join(re.escape(text) for pair in lives for text in pair) or "(?!)")
    known = [set(pair) for pair in lives]
    there, here = pieces.findall(a), pieces.findall(b)
    return (
        len(there) == len(here)
        and pieces.split(a) == pieces.split(b)
        and all(any({x, y} <= pair for pair in known) for x, y in zip(there, here, strict=True))
    )


def readable(path: str) -> str:
    return re.sub(r"^(\d+:|__main__\.)", "", path)


def _short(value: Any) -> str:
    text = repr(value) if value is not MISSING else MISSING
    return text if len(text) <= 80 else text[:77] + "..."
