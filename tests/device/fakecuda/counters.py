"""What a process has asked of the device, and which code has asked.

``stats`` has ``bytes`` and ``peak`` (device memory as requested, not rounded), ``kernels``, ``host_syncs`` (each call
that synchronizes), ``host_waits`` (those that found work to wait for), ``registered``, ``unregistered``,
``pinned_allocations``, ``pageable_bytes``, and the ``captures`` and ``replays`` of CUDA graphs. A captured kernel
counts once.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import torch

_INNER = (f"{Path(__file__).parent}/", f"{torch.__path__[0]}/")


class Call(NamedTuple):
    """``caller``: ``FILE:LINE`` of the innermost code outside torch. ``thread``: its name. Autograd's thread counts as
    ``MainThread``, because the program waits for it."""

    what: str
    caller: str
    thread: str


stats: Counter[str] = Counter()
syncs: Counter[Call] = Counter()
registrations: Counter[Call] = Counter()


def call(what: str) -> Call:
    """Describe the call that this thread is in."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_INNER):
        frame = frame.f_back
    thread = threading.main_thread() if torch._C._current_graph_task_id() != -1 else threading.current_thread()
    return Call(what, f"{frame.f_code.co_filename}:{frame.f_lineno}", thread.name)


def count_sync(what: str, *, waits: bool) -> None:
    stats["host_syncs"] += 1
    stats["host_waits"] += waits
    syncs[call(what)] += 1


def host_syncs(by: str = "", *, main: bool | None = None) -> int:
    """Return the number of synchronizing calls from files with ``by`` in their path. ``main``: only those of the main
    thread, or only those of the others."""
    name = threading.main_thread().name
    return sum(n for each, n in list(syncs.items()) if by in each.caller and main in (None, each.thread == name))
