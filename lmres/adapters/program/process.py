"""Carry over what a loop has changed in its process outside of any variable, and what depends on its clock."""

import contextlib
import os
import re
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from lmres.adapters.program.clocked import named
from lmres.adapters.variables.nodes import Graph, Kind, is_node

_NOT_CARRIED = re.compile(
    r"^(LD_|PYTHON|TORCH|TRITON|CUDA|NCCL|LMRES|KMP|_)|PATH|DIR|HOME|TOKEN|SECRET|KEY|PASSWORD|CREDENTIAL"
)
"""Environment variables that belong to one host, or must not be stored."""
_FLAGS = {
    "matmul precision": (torch.get_float32_matmul_precision, torch.set_float32_matmul_precision),
    "deterministic": (torch.are_deterministic_algorithms_enabled, torch.use_deterministic_algorithms),
    **{
        f"cudnn.{name}": (
            lambda name=name: getattr(torch.backends.cudnn, name),
            lambda value, name=name: setattr(torch.backends.cudnn, name, value),
        )
        for name in ("enabled", "benchmark", "deterministic")
    },
}
CLOCKS = re.compile(
    r"(?i)(time|elapsed|duration|deadline|second|_m?s$|\b(t\d?|tic|toc|start(ed)?|end|now|since|shown|beg[ai]n)$)"
)
"""Names that may hold a time."""
MOMENTS = re.compile(r"(?i)(^|_)(t\d?|tic|toc|start(ed)?|end|now|since|last|next|shown|beg[ai]n|deadline)(_|$)")
"""Those that may hold a moment, and no sum of seconds."""
MAX_AHEAD_S = 400 * 86_400
_BEGAN_S = time.monotonic()
_moved: set[float] = set()
"""The moments of earlier processes, as ``move_clocks`` has written them."""


def settings() -> dict[str, object]:
    """Return the environment variables, and torch's settings that change the bits of results."""
    found: dict[str, object] = {f"${name}": value for name, value in os.environ.items()}
    for name, (read, _) in _FLAGS.items():
        with contextlib.suppress(RuntimeError):  # the program sets the precision through torch's newer interface
            found[name] = read()
    return found


def changed_since(first: Mapping[str, object]) -> dict[str, object]:
    now = settings()
    differing = (name for name in first.keys() | now.keys() if first.get(name) != now.get(name))
    return {name: now.get(name) for name in sorted(differing) if not _NOT_CARRIED.search(name[1:])}


def put(changed: Mapping[str, Any]) -> None:
    for name, value in changed.items():
        if name in _FLAGS:
            _FLAGS[name][1](value)
        elif _NOT_CARRIED.search(name[1:]):
            continue
        elif value is None:
            os.environ.pop(name[1:], None)
        else:
            os.environ[name[1:]] = value


def lifetime() -> tuple[float, ...]:
    """Return the first and the present time of this process by the monotonic clock, and the moments before it."""
    return _BEGAN_S, time.monotonic(), *sorted(_moved)


def move_clocks(
    graph: Graph, first: Graph, then: Iterable[float], unit_of: Callable[[str], int], *, is_new_job: bool
) -> None:
    """Move the monotonic times in a graph, so that each is as far away as it was at the snapshot. Each host has a clock
    of its own. A new job has its own time limit: there past times are its start, and those of the set-up (``first``)
    are its own. ``then``: the ``lifetime`` of the graph's process. ``unit_of``: see ``Clocked.unit``."""
    (began, last, *earlier), now = then, time.monotonic()
    of_set_up = {each for node in first for each in (*node.values, *node.items) if type(each) in (int, float)}
    _moved.clear()

    def moved(name: str, value: Any) -> Any:
        if type(value) not in (int, float) or (is_new_job and value in of_set_up):
            return value
        unit = 10**9 if value >= began * 10**9 else 1
        at = value / unit
        if (type(value) is int and unit == 1) or not (began <= at <= last + MAX_AHEAD_S or at in earlier):
            return value
        is_named = at <= last and unit == 1 and MOMENTS.search(name.lstrip("."))  # for what the source does not show
        if not is_named and unit_of(name) != unit:
            return value
        value = type(value)((_BEGAN_S if is_new_job and at <= last else at + now - last) * unit)
        _moved.add(value / unit)
        return value

    containers: dict[int, str] = {}
    for node in graph:
        for name, place, part in named(node) if not node.is_record else ():
            if is_node(part):
                containers.setdefault(part[0], name)
            elif type(place) is not int and (value := moved(name, part)) is not part:
                if type(place) is str:
                    at = node.names.index(place)
                else:
                    at = list(node.places()).index(place)
                (node.values if type(place) is str else node.items)[at] = value  # type: ignore[index]
    for index, name in containers.items():  # such as a list of times
        if (node := graph[index]).kind is Kind.OBJECT and all(map(is_node, node.keys or ())):
            node.items = [moved(name, each) for each in node.items]
