"""Carry process-wide state across a restart: environment variables, torch flags and monotonic timestamps."""

import contextlib
import os
import re
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import torch

from lmres.adapters.variables.nodes import Graph, Kind, is_node
from lmres.adapters.variables.packed import map_named_numbers
from lmres.autoresume.program.clock_analysis import named_children

_EXCLUDED_VARIABLES = re.compile(
    r"^(LD_|PYTHON|TORCH|TRITON|CUDA|NCCL|LMRES|KMP|_)|^(PATH|HOME|TMPDIR)$|TOKEN|SECRET|KEY|PASSWORD|CREDENTIAL"
)
"""Matches environment variables that are host-specific or must not be stored."""
_TORCH_FLAGS = {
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
TIMESTAMP_NAME_PATTERN = re.compile(
    r"(?i)(^|_)(t\d?|tic|toc|start(ed)?|end|now|since|last|next|shown|beg[ai]n|deadline)(_|$)"
)
"""Matches the names of variables that may hold a timestamp rather than a duration."""
MAX_FUTURE_S = 400 * 86_400
_NS_PER_S = 10**9
_UNITS = (1, 10**3, 10**6, _NS_PER_S)
_START_TIME_FIELD = 19
_OTHER_RANK_LEAD_S = 600
"""A time that another rank has sent may be this much older than the process."""
_PROCESS_START_S = time.monotonic()
_shifted_timestamps: set[float] = set()
"""The timestamps inherited from previous processes, in seconds, after conversion by ``shift_timestamps``."""


def read_settings() -> dict[str, object]:
    """Return the environment variables, prefixed with "$", and the torch flags that affect numerical results."""
    values: dict[str, object] = {f"${name}": value for name, value in os.environ.items()}
    for name, (get_flag, _) in _TORCH_FLAGS.items():
        with contextlib.suppress(RuntimeError):  # raised if the program uses torch's newer precision API
            values[name] = get_flag()
    return values


def changed_since(baseline: Mapping[str, object]) -> dict[str, object]:
    """Return the settings that differ from an earlier ``read_settings`` result. Deleted variables map to None."""
    current = read_settings()
    differing = (name for name in baseline.keys() | current.keys() if baseline.get(name) != current.get(name))
    return {name: current.get(name) for name in sorted(differing) if not _EXCLUDED_VARIABLES.search(name[1:])}


def apply_settings(changed: Mapping[str, Any]) -> None:
    """Apply a result of ``changed_since`` to this process."""
    for name, value in changed.items():
        if name in _TORCH_FLAGS:
            _, set_flag = _TORCH_FLAGS[name]
            set_flag(value)
            continue

        variable = name[1:]  # without the "$"
        if _EXCLUDED_VARIABLES.search(variable):
            continue
        if value is None:
            os.environ.pop(variable, None)
        else:
            os.environ[variable] = value


def lifetime() -> tuple[float, ...]:
    """Return this process's start time and the current time on the monotonic clock, then the inherited timestamps."""
    return _PROCESS_START_S, time.monotonic(), *sorted(_shifted_timestamps)


def age_s() -> float:
    """Return how long this process has existed."""
    start_ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[_START_TIME_FIELD])
    return time.clock_gettime(time.CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")


def is_clock_reading(value: float) -> bool:
    """Return whether a number, in any usual unit, is a time at which this process was running."""
    lifetime_s = age_s()
    is_unix_time = any(-1 <= time.time() - value / unit <= lifetime_s + _OTHER_RANK_LEAD_S for unit in _UNITS)
    units = (_NS_PER_S,) if type(value) is int else (1,)
    return is_unix_time or any(0 <= time.monotonic() - value / unit <= lifetime_s for unit in units)


def is_address(value: int) -> bool:
    """Return whether a number points into this process's memory, as the result of ``id`` or ``data_ptr`` does."""
    if value >> 32 <= 0:
        return False
    regions = (
        line.partition(" ")[0].split("-") for line in Path("/proc/self/maps").read_text(errors="replace").splitlines()
    )
    return any(int(start, 16) <= value < int(end, 16) for start, end in regions)


def shift_timestamps(
    graph: Graph,
    baseline: Graph,
    old_lifetime: Iterable[float],
    ticks_per_second: Callable[[str], int],
    *,
    is_new_job: bool,
) -> None:
    """Convert the monotonic timestamps in a captured object graph to this host's clock.

    Each host has a different monotonic clock. A converted timestamp is as far from the present as the original was from
    the snapshot.

    Args:
        graph: The captured object graph, which is modified in place.
        baseline: The object graph at the end of setup.
        old_lifetime: The result of ``lifetime`` in the captured process.
        ticks_per_second: Returns the unit of a name's timestamps; see ``ClockAnalyzer.ticks_per_second``.
        is_new_job: Whether this is a new job, which has a fresh time limit. Past timestamps then become the process's
            start time. Timestamps from the setup are not converted, so that the new setup's values apply.
    """
    old_start_s, snapshot_s, *older_timestamps = old_lifetime
    now_s = time.monotonic()
    setup_numbers = {value for node in baseline for value in (*node.values, *node.items) if type(value) in (int, float)}
    _shifted_timestamps.clear()

    def shift(name: str, value: Any) -> Any:
        if type(value) not in (int, float) or (is_new_job and value in setup_numbers):
            return value

        unit = _NS_PER_S if value >= old_start_s * _NS_PER_S else 1
        seconds = value / unit
        if type(value) is int and unit == 1:
            return value
        is_plausible = old_start_s <= seconds <= snapshot_s + MAX_FUTURE_S or seconds in older_timestamps
        if not is_plausible:
            return value

        is_past = seconds <= snapshot_s
        # The name is a fallback for timestamps that the source analysis misses.
        has_timestamp_name = is_past and unit == 1 and TIMESTAMP_NAME_PATTERN.search(name.lstrip("."))
        if not has_timestamp_name and ticks_per_second(name) != unit:
            return value

        if is_new_job and is_past:
            shifted_s = _PROCESS_START_S
        else:
            shifted_s = seconds + now_s - snapshot_s
        value = type(value)(shifted_s * unit)
        _shifted_timestamps.add(value / unit)
        return value

    _map_named_values(graph, shift)
    map_named_numbers(graph, shift)


def _map_named_values(graph: Graph, convert: Callable[[str, Any], Any]) -> None:
    """Replace each named value, and each item of a named container, with ``convert(name, value)``."""
    container_names: dict[int, str] = {}
    for node in graph:
        if node.is_record:
            continue
        for name, key, child in named_children(node):
            if is_node(child):
                node_index = child[0]
                container_names.setdefault(node_index, name)
            elif type(key) is not int:
                value = convert(name, child)
                if value is child:
                    continue
                if type(key) is str:
                    node.values[node.names.index(key)] = value  # type: ignore[index]
                else:
                    node.items[list(node.item_keys()).index(key)] = value  # type: ignore[index]

    for node_index, name in container_names.items():  # such as a list of timestamps
        node = graph[node_index]
        if node.kind is Kind.OBJECT and all(map(is_node, node.keys or ())):
            node.items = [convert(name, item) for item in node.items]
