"""Carry over what a loop has changed in its process outside of any variable, and what depends on its clock."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable, Mapping
from types import FrameType
from typing import Any

import torch

from lmres.adapters.resume.source import function_of
from lmres.adapters.variables.nodes import Graph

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
_FROM_CLOCK = re.compile(r"([\w.]+) = [\w.]*(monotonic|perf_counter|default_timer)\(\)$")
_BEGAN_S = time.monotonic()
_moved: set[float] = set()
"""The moments of earlier processes, as ``move_clocks`` has written them."""


def settings() -> dict[str, Any]:
    """Return the environment variables, and torch's settings that change the bits of results."""
    found: dict[str, Any] = {f"${name}": value for name, value in os.environ.items()}
    for name, (read, _) in _FLAGS.items():
        try:
            found[name] = read()
        except RuntimeError:  # the program sets the precision through torch's newer interface
            continue
    return found


def changed_since(first: Mapping[str, Any]) -> dict[str, Any]:
    now = settings()
    differing = (name for name in first.keys() | now.keys() if first.get(name) != now.get(name))
    return {name: now.get(name) for name in sorted(differing) if not _NOT_CARRIED.search(name[1:])}


def put(changed: Mapping[str, Any]) -> None:
    for name, value in changed.items():
        if name in _FLAGS:
            _FLAGS[name][1](value)
        elif not _NOT_CARRIED.search(name[1:]):
            os.environ.pop(name[1:], None) if value is None else os.environ.update({name[1:]: value})


def lifetime() -> tuple[float, ...]:
    """Return the first and the present time of this process by the monotonic clock, and the moments before it."""
    return _BEGAN_S, time.monotonic(), *sorted(_moved)


def move_clocks(graph: Graph, then: Iterable[float], running: Iterable[FrameType], *, is_new_job: bool) -> None:
    """Move the monotonic times in a graph, so that each is as long ago as it was at the capture. Each host has a clock
    of its own. A new job has its own time limit, so there all count from its start. ``then``: the ``lifetime`` of the
    graph's process."""
    (first, last, *earlier), now = then, time.monotonic()
    _moved.clear()
    texts = (each.text.text for frame in running for each in function_of(frame).statements)
    assigned = {found[1].rpartition(".")[2] for text in texts if (found := _FROM_CLOCK.match(text))}
    for node in graph:
        for at, (name, value) in enumerate(zip(node.names, node.values, strict=True)):
            is_time = type(value) is float and (first <= value <= last or value in earlier)
            if is_time and (name in assigned or MOMENTS.search(name)):
                node.values[at] = moved = _BEGAN_S if is_new_job else value + now - last  # type: ignore[index]
                _moved.add(moved)
