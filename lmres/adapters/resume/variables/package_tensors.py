"""Find tensors that a framework keeps while it runs the program's loop: sums of losses, best scores, averages.

They are reached from functions of installed packages that are on the stack when a training forward begins, and from
objects of those packages. Plain values are not taken, because a framework's own counting runs during fast-forward.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any

import torch

from lmres.adapters.resume.variables.attributes import variables_of
from lmres.adapters.spi.copies import storage_address

MAX_DEPTH = 6
MAX_OBJECTS = 4000
MAX_ITEMS = 256
MARK = "~"
"""The first character of these tensors' paths. If one is missing after a restart, the framework creates it again."""

PACKAGES = ["site-packages/", "dist-packages/"]
"""Parts of the paths where installed packages are."""

_NOT = ("torch", "lmres", "numpy")


def tensors(seen: set[int], scratch: Iterable[Any] = ()) -> Iterator[tuple[str, Any]]:
    """Return the tensors by path. ``seen``: ids of tensors that are known already. Other known objects are searched all
    the same: the program may hold a framework's object that has not been searched. ``scratch``: tensors whose memory is
    left out, also where others share it."""
    framework_frames = [(frame, package) for frame in _stack() if (package := _package(frame))]
    if not framework_frames:
        return
    packages = frozenset(package for _, package in framework_frames)
    waiting: deque[tuple[str, Any, int]] = deque()
    for number, (frame, _) in enumerate(framework_frames):
        where = f"{MARK}{number}:{frame.f_code.co_name}"
        waiting.extend((f"{where}.{name}", value, MAX_DEPTH) for name, value in variables_of(frame).items())
    left_out = set(map(storage_address, scratch))
    met: set[int] = set()
    while waiting and len(met) < MAX_OBJECTS:
        path, value, depth = waiting.popleft()
        if isinstance(value, torch.Tensor):
            if id(value) not in seen and not (left_out and storage_address(value) in left_out):
                seen.add(id(value))
                yield path, value
        elif depth and id(value) not in met:
            inside = _inside(value, packages)
            if inside is not None:
                met.add(id(value))
                waiting.extend((f"{path}.{name}", item, depth - 1) for name, item in inside)


def _stack() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def _package(frame: FrameType) -> str:
    """Return the installed package whose code this frame runs, or an empty text if it cannot be a framework."""
    if not any(folder in frame.f_code.co_filename for folder in PACKAGES):
        return ""
    name = str(frame.f_globals.get("__name__", "")).partition(".")[0]
    return "" if name in _NOT else name


def _inside(value: Any, packages: frozenset[str]) -> list[tuple[Any, Any]] | None:
    if isinstance(value, dict):
        return [pair for pair in value.items() if isinstance(pair[0], (str, int))] if len(value) <= MAX_ITEMS else None
    if isinstance(value, (list, tuple, deque)):
        return list(enumerate(value)) if len(value) <= MAX_ITEMS else None
    if isinstance(value, type) or type(value).__module__.partition(".")[0] not in packages:
        return None
    attributes = getattr(value, "__dict__", None)
    return list(attributes.items()) if isinstance(attributes, dict) else None
