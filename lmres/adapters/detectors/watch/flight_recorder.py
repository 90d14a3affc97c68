"""Read torch's flight recorders, each of which keeps the newest operations of all groups of one backend.

They record in C++ whether or not lmres reads them, so they add nothing to a step. Their counters can be read in a
fraction of a millisecond. A dump of 2,000 entries takes about 75 ms, during which it holds the GIL.

* gloo's entries are *retired* when they end. Older versions do not record its sends and receives.
* ``ProcessGroupNCCL`` has its own recorder. The members of a batch have no state there. A last entry with the same
  numbers has it, and that entry calls itself a collective even if the batch consists of sends and receives.
* ``nccl2``, the default of torch 2.16, is recorded by a hook of the process group. An entry is completed up to a second
  late. The entry of a launch that has raised an exception is never completed. If the group also has a backend for the
  CPU, the hook's numbers and counters include that backend's operations.

No recorder knows by default that a GPU has started an operation (see ``launch_marks``).
"""

import json
import operator
import os
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

DEFAULT_CAPACITY = 2000
CAPACITY_VARIABLES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")
EVENT_CACHE_VARIABLES = ("TORCH_NCCL_CUDA_EVENT_CACHE",)
_HOOKED_BACKENDS = ("nccl2", "nccl-lazy")
_LAUNCH_S = 0.01
"""Time for a launch that already has its entry to reach its backend's counter."""
_OP_NAMES = {"all_to_all_single": "alltoall_base", "all_to_all": "alltoall"}
_DTYPE_NAMES = {"Float": "float32", "Double": "float64", "Half": "float16", "Long": "int64", "Int": "int32"}
_DTYPE_NAMES |= {"Short": "int16", "Char": "int8", "Byte": "uint8"}


class RecordedOp(NamedTuple):
    """One operation in a flight recorder.

    Attributes:
        group: The name of the process group.
        number: The sequence number in the group, or 0 for a send or receive.
        name: The operator's name, as the dispatcher has it.
        shape: The dtype and shape of the first input, or empty if there is none.
        created_ns: The Unix time of the launch.
    """

    group: str
    number: int
    name: str
    shape: str
    created_ns: int
    has_started: bool
    has_ended: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class FlightRecorder:
    """The flight recorders for one type of device.

    Attributes:
        backends: The backends whose operations they record. ``nccl`` stands for ``ProcessGroupNCCL`` here, although a
            group that was created with that name may use ``nccl2``.
        min_capacity: The number of entries that holds all unfinished operations.
        is_ordered: Whether the collectives of a group end in the order of their launch.
    """

    backends: tuple[str, ...]
    min_capacity: int
    is_ordered: bool

    def counters(self) -> dict[tuple[str, str], dict[str, str]]:
        """Return the numbers of the last launched, started and completed operation of each group that was used."""
        return {
            (backend, group): numbers
            for backend in self.backends
            for group, numbers in _dump(backend, has_entries=False).get("pg_status", {}).items()
        }

    def problem(self) -> str:
        """Return why these recorders cannot replace the counting of operations, or an empty string."""
        variable = next((name for name in CAPACITY_VARIABLES if name in os.environ), None)
        capacity = os.environ[variable].strip() if variable else str(DEFAULT_CAPACITY)
        if capacity.isdigit() and int(capacity) < self.min_capacity:
            return f"{variable} is {capacity}, and torch's flight recorder needs at least {self.min_capacity} entries"
        if not any(int(group["last_enqueued_collective"]) > 0 for group in self.counters().values()):
            return f"torch's flight recorder does not follow the {self.backends[0]} operations"
        if any(map(_may_query_freed_events, self.backends)):
            return f"{EVENT_CACHE_VARIABLES[0]} is off, and reading this torch's flight recorder could then crash"
        if any(entry["retired"] and entry["state"] != "completed" for entry in self._entries(_HOOKED_BACKENDS)):
            return f"torch's flight recorder does not learn when all {self.backends[0]} operations end"
        return ""

    def operations(self) -> list[RecordedOp]:
        """Return the recorded operations, oldest first."""
        shared = shared_backends() if self.is_ordered else {}
        counts = {name: backend._get_sequence_number_for_group() for name, backend in shared.items()}
        operations = sorted(to_operations(self._entries(self.backends)), key=operator.attrgetter("created_ns"))
        if not self.is_ordered:
            return operations
        if shared:
            time.sleep(_LAUNCH_S)
        for name, backend in shared.items():
            is_still = backend._get_sequence_number_for_group() == counts[name]
            operations = renumber(operations, name, counts[name] if is_still else 0)
        last_ended = {op.group: op.number for op in operations if op.has_ended and op.number}
        return [
            op._replace(has_started=True, has_ended=True) if 0 < op.number < last_ended.get(op.group, 0) else op
            for op in operations
        ]

    def _entries(self, backends: Sequence[str]) -> list[dict[str, Any]]:
        used = {
            backend for backend, _ in self.counters() if backend in backends and not _may_query_freed_events(backend)
        }
        return [entry for backend in sorted(used) for entry in _dump(backend, has_entries=True).get("entries", ())]


HOST = FlightRecorder(backends=("gloo",), min_capacity=32, is_ordered=False)
DEVICE = FlightRecorder(backends=("nccl", *_HOOKED_BACKENDS), min_capacity=512, is_ordered=True)


def _dump(backend: str, *, has_entries: bool) -> dict[str, Any]:
    """Return a backend's recorder, or an empty dictionary if this torch has none."""
    name = "_dump_nccl_trace_json" if backend == "nccl" else "_dump_fr_trace_json"
    function = getattr(torch._C._distributed_c10d, name, None)
    arguments = (backend,) if backend in _HOOKED_BACKENDS else ()
    if function is None or (arguments and "backend:" not in function.__doc__):  # the docstring has the signature
        return {}
    dump: dict[str, Any] = json.loads(function(has_entries, False, *arguments))
    return dump


def _may_query_freed_events(backend: str) -> bool:
    """Up to torch 2.13, a dump queries NCCL's events outside the recorder's lock. Only the cache keeps them alive."""
    return backend == "nccl" and is_switched_off(EVENT_CACHE_VARIABLES) and torch.__version__ < (2, 14)


def is_switched_off(variables: Sequence[str]) -> bool:
    """Return whether the first of these environment variables that is set has a value that torch reads as false."""
    value = next((os.environ[name] for name in variables if name in os.environ), "")
    return value.lower() in ("0", "n", "no", "f", "false")


def unix_time_ns() -> int:
    """Return the time on the flight recorder's clock."""
    return time.clock_gettime_ns(time.CLOCK_REALTIME)


def backends_of(process_group: torch.distributed.ProcessGroup) -> dict[str, str]:
    """Return the name of a group's backend for each type of device."""
    config = torch.distributed.get_backend_config(process_group)
    return dict(pair.split(":", 1) for pair in config.split(",") if ":" in pair)


def process_groups() -> dict[str, torch.distributed.ProcessGroup]:
    """Return the process groups of this rank that have other members, by name."""
    names = torch.distributed.distributed_c10d._world.pg_names.copy()
    return {name: process_group for process_group, name in names.items() if process_group.size() > 1}


def shared_backends() -> dict[str, Any]:
    """Return the GPU backends whose recorder also counts the CPU operations of their group, by the group's name."""
    if not hasattr(torch._C._distributed_c10d, "ProcessGroupNCCL2"):
        return {}
    device = torch.device("cuda")
    found = {}
    for name, group in process_groups().items():
        if device in group._device_types and len(group._device_types) > 1:
            backend = group._get_backend(device)
            if getattr(backend, "wrapped_pg", backend).name() in _HOOKED_BACKENDS:
                found[name] = backend
    return found


def renumber(operations: Sequence[RecordedOp], group: str, newest: int) -> list[RecordedOp]:
    """Give a group's collectives consecutive numbers that end at ``newest``, or no numbers if that is 0.

    A background thread may use the CPU backend, so the recorder's own numbers can differ between ranks.
    """
    numbers = iter(range(newest, 0, -1))
    newest_first = [
        op._replace(number=next(numbers, 0)) if op.group == group and op.number else op for op in reversed(operations)
    ]
    return newest_first[::-1]


def group_count() -> int:
    """Return the number of this rank's process groups."""
    return len(torch.distributed.distributed_c10d._world.pg_names)


def to_operations(entries: Iterable[dict[str, Any]]) -> list[RecordedOp]:
    """Return one operation for each entry of a dump, or for each batch of entries."""
    batches: dict[tuple[str, int, int, int], list[dict[str, Any]]] = {}
    for entry in entries:
        backend, _, title = entry["profiling_name"].partition(":")
        key = (backend, entry["pg_id"], entry["collective_seq_id"], entry["p2p_seq_id"])
        if title != "coalesced" or key in batches:  # otherwise the members that show its kind were overwritten
            batches.setdefault(key, []).append(entry)
    return [_to_operation(batch[-1], is_transfer=batch[0]["is_p2p"]) for batch in batches.values()]


def _to_operation(entry: dict[str, Any], *, is_transfer: bool) -> RecordedOp:
    name = entry["profiling_name"].partition(":")[2].partition(" ")[0].strip("_")
    shape = ""
    if entry["input_sizes"] and "coalesced" not in name:
        dtype = entry["input_dtypes"][0]
        shape = _DTYPE_NAMES.get(dtype, dtype.lower()) + str(entry["input_sizes"][0])
    has_ended = entry["retired"] or entry["state"] == "completed"
    return RecordedOp(
        group=entry["process_group"][0],
        number=0 if is_transfer else entry["collective_seq_id"],
        name=_OP_NAMES.get(name) or name.replace("all_", "all"),
        shape=shape,
        created_ns=entry["time_created_ns"],
        has_started=has_ended or entry["state"] == "started",
        has_ended=has_ended,
    )
