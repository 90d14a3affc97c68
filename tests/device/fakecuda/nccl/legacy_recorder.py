"""The Flight Recorder of ``ProcessGroupNCCL``, without stack traces. ``legacy`` says who records which entry.

The keys and states are those of ``getCollectiveTrace`` and ``dump_json`` in ``FlightRecorderDetail.hpp``. It keeps the
last ``TORCH_FR_BUFFER_SIZE`` entries. A dump queries their events (``update_state``). An entry is ``started`` only if
its group records the start of kernels (``TORCH_NCCL_ENABLE_TIMING``). Else it is ``scheduled`` until it is
``completed``. The watchdog retires it later, and keeps the status of the group.
"""

from __future__ import annotations

import collections
import functools
import itertools
import json
import os
import pickle
from typing import Any, NamedTuple

import torch

from .legacy_watchdog import Status
from .work import Kernel

_TYPES = {"float32": "Float", "float64": "Double", "float16": "Half", "bfloat16": "BFloat16", "int64": "Long"}
_TYPES |= {"int32": "Int", "int16": "Short", "int8": "Char", "uint8": "Byte", "bool": "Bool"}


class Group(NamedTuple):
    """``number`` counts the groups of this process. ``ranks``: those in the default group."""

    number: int
    name: str
    description: str
    ranks: tuple[int, ...]
    status: Status


class _Entry(NamedTuple):
    number: int
    group: Group
    counts: tuple[int, int, int]
    kernel: Kernel
    is_p2p: bool


_numbers = itertools.count()
_groups: dict[int, Group] = {}


@functools.cache
def _entries() -> collections.deque[_Entry]:
    size = os.environ.get("TORCH_FR_BUFFER_SIZE", os.environ.get("TORCH_NCCL_TRACE_BUFFER_SIZE", "2000"))
    return collections.deque(maxlen=int(size))


def record(group: Group, counts: tuple[int, int, int], kernel: Kernel, *, is_p2p: bool) -> None:
    """``counts``: ``seqCollective_``, ``seqP2P_`` and ``op_id_`` of the group."""
    if _entries().maxlen:
        _groups[group.number] = group
        _entries().append(_Entry(next(_numbers), group, counts, kernel, is_p2p))


def _state(kernel: Kernel) -> str:
    if kernel.ended.is_set():
        return "completed"
    return "started" if kernel.is_timed and kernel.started_ns else "scheduled"


def _type(dtype: torch.dtype) -> str:
    name = str(dtype).removeprefix("torch.")
    return _TYPES.get(name, name.title())


def _described(entry: _Entry) -> dict[str, Any]:
    kernel, state = entry.kernel, _state(entry.kernel)
    return {
        "record_id": entry.number,
        "pg_id": entry.group.number,
        "process_group": (entry.group.name, entry.group.description),
        "collective_seq_id": entry.counts[0],
        "p2p_seq_id": entry.counts[1],
        "op_id": entry.counts[2],
        "profiling_name": f"nccl:{kernel.name}",
        "time_created_ns": kernel.created_ns,
        "input_sizes": [shape for shape, _ in kernel.inputs],
        "input_dtypes": [_type(dtype) for _, dtype in kernel.inputs],
        "output_sizes": [shape for shape, _ in kernel.outputs],
        "output_dtypes": [_type(dtype) for _, dtype in kernel.outputs],
        "state": state,
        "time_discovered_started_ns": kernel.started_ns if kernel.is_timed else None,
        "time_discovered_completed_ns": kernel.completed_ns,
        "retired": kernel.is_retired,
        "timeout_ms": kernel.timeout_ms,
        "is_p2p": entry.is_p2p,
    }


def _status(status: Status) -> dict[str, int]:
    """``getPgStatus``."""
    return {f"last_{name}_collective": number for name, number in vars(status).items()}


def _trace(*, has_entries: bool, only_active: bool) -> dict[str, Any]:
    entries = list(_entries())
    groups = list(_groups.values())
    trace: dict[str, Any] = {
        "version": "2.10",
        "pg_config": {g.name: {"name": g.name, "desc": g.description, "ranks": str(list(g.ranks))} for g in groups},
        "pg_status": {str(g.number): _status(g.status) for g in groups},
    }
    if has_entries:
        described = map(_described, entries)
        trace["entries"] = [each for each in described if not (only_active and each["state"] == "completed")]
    return trace


def dump(includeCollectives: bool = True, includeStackTraces: bool = True, onlyActive: bool = False) -> bytes:
    return pickle.dumps(_trace(has_entries=includeCollectives, only_active=onlyActive))


def dump_json(includeCollectives: bool = True, onlyActive: bool = False) -> bytes:
    """Return the same as JSON, where the status has strings and an unknown time is 0."""
    trace = _trace(has_entries=includeCollectives, only_active=onlyActive)
    for status in trace["pg_status"].values():
        status.update({key: str(value) for key, value in status.items()})
    for entry in trace.get("entries", ()):
        entry.update({key: 0 for key, value in entry.items() if value is None})
    return json.dumps(trace).encode()
