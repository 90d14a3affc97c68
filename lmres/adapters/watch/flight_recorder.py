"""Read torch's flight recorders, which keep the newest operations of all gloo groups and of all NCCL groups.

They record in C++ whether or not lmres reads them, so they add nothing to a step. Their counters can be read in a
fraction of a millisecond. A dump of 2,000 entries takes about 75 ms, during which it holds the GIL.

* gloo does not record sends and receives. Its entries have no state, and are *retired* when they end.
* NCCL knows that an operation has started only if its group records a start event (``enable_start_events``).
* The members of a coalesced NCCL operation have no state. A last entry with the same number has it.
"""

import json
import os
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

DEFAULT_CAPACITY = 2000
CAPACITY_VARIABLES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")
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
    """One of torch's flight recorders.

    Attributes:
        backend: The backend whose operations it records.
        dump_function: The name of the function in ``torch._C._distributed_c10d`` that dumps it as JSON.
        min_capacity: The number of entries that holds all unfinished operations.
    """

    backend: str
    dump_function: str
    min_capacity: int

    def counters(self) -> dict[str, dict[str, str]]:
        """Return the numbers of the last launched, started and completed operation of each group that was used."""
        if not hasattr(torch._C._distributed_c10d, self.dump_function):  # torch was built without the backend
            return {}
        counters: dict[str, dict[str, str]] = self._dump(has_entries=False).get("pg_status", {})
        return counters

    def problem(self) -> str:
        """Return why this recorder cannot replace the counting of operations, or an empty string."""
        variable = next((name for name in CAPACITY_VARIABLES if name in os.environ), None)
        capacity = os.environ[variable].strip() if variable else str(DEFAULT_CAPACITY)
        if capacity.isdigit() and int(capacity) < self.min_capacity:
            return f"{variable} is {capacity}, and torch's flight recorder needs at least {self.min_capacity} entries"
        if not any(int(group["last_enqueued_collective"]) > 0 for group in self.counters().values()):
            return f"torch's flight recorder does not follow the {self.backend} operations"
        return ""

    def operations(self) -> list[RecordedOp]:
        """Return the recorded operations, oldest first."""
        entries = self._dump(has_entries=True).get("entries", ()) if self.counters() else ()
        last_entries = {(entry["pg_id"], entry["collective_seq_id"], entry["p2p_seq_id"]): entry for entry in entries}
        return list(map(_to_operation, last_entries.values()))

    def _dump(self, *, has_entries: bool) -> dict[str, Any]:
        dump: dict[str, Any] = json.loads(getattr(torch._C._distributed_c10d, self.dump_function)(has_entries, False))
        return dump


HOST = FlightRecorder(backend="gloo", dump_function="_dump_fr_trace_json", min_capacity=32)
DEVICE = FlightRecorder(backend="nccl", dump_function="_dump_nccl_trace_json", min_capacity=512)


def backends_of(process_group: torch.distributed.ProcessGroup) -> dict[str, str]:
    """Return the name of a group's backend for each type of device."""
    config = torch.distributed.get_backend_config(process_group)
    return dict(pair.split(":", 1) for pair in config.split(",") if ":" in pair)


def process_groups() -> dict[str, torch.distributed.ProcessGroup]:
    """Return the process groups of this rank that have other members, by name."""
    names = torch.distributed.distributed_c10d._world.pg_names.copy()
    return {name: process_group for process_group, name in names.items() if process_group.size() > 1}


def enable_start_events(process_group: torch.distributed.ProcessGroup) -> None:
    """Make NCCL record a CUDA event before each kernel of a group, as ``TORCH_NCCL_ENABLE_TIMING`` does.

    Without it, a GPU that hangs in its own kernel looks the same as the GPUs that wait for it in the next collective.
    """
    if DEVICE.backend in backends_of(process_group).values():
        process_group._enable_collectives_timing()


def _to_operation(entry: dict[str, Any]) -> RecordedOp:
    name = entry["profiling_name"].partition(":")[2].partition(" ")[0].strip("_")
    shape = ""
    if entry["input_sizes"] and "coalesced" not in name:
        dtype = entry["input_dtypes"][0]
        shape = _DTYPE_NAMES.get(dtype, dtype.lower()) + str(entry["input_sizes"][0])
    has_ended = entry["retired"] or entry["state"] == "completed"
    return RecordedOp(
        group=entry["process_group"][0],
        number=0 if entry["is_p2p"] else entry["collective_seq_id"],
        name=name.replace("all_to_all", "alltoall").replace("all_", "all"),
        shape=shape,
        created_ns=entry["time_created_ns"],
        has_started=has_ended or entry["state"] == "started",
        has_ended=has_ended,
    )
