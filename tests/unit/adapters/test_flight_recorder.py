"""The entries of torch's flight recorders become operations, in the forms that each NCCL backend writes."""

import json
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from lmres.adapters.detectors.watch.flight_recorder import DEVICE, to_operations
from lmres.adapters.detectors.watch.launch_marks import LaunchMarks


def entry(title: str, collectives: int, transfers: int, state: str, *, is_p2p: bool = False) -> dict[str, Any]:
    return {
        "profiling_name": title,
        "pg_id": 0,
        "process_group": ["0", "default_pg"],
        "collective_seq_id": collectives,
        "p2p_seq_id": transfers,
        "is_p2p": is_p2p,
        "input_sizes": [] if "coalesced" in title else [[4]],
        "input_dtypes": ["Float"],
        "state": state,
        "retired": state == "completed",
        "time_created_ns": collectives + transfers,
    }


def install_recorder(monkeypatch: pytest.MonkeyPatch, backend: str, entries: list[dict[str, Any]]) -> None:
    full = json.dumps({"pg_status": {"0": {"last_enqueued_collective": "1"}}, "entries": entries})

    def dump(_has_entries: bool, _only_active: bool, name: str = "gloo") -> str:
        """(includeCollectives, onlyActive, backend: str)"""
        return full if name == backend else "{}"

    c10d = torch._C._distributed_c10d
    monkeypatch.setattr(c10d, "_dump_fr_trace_json", dump)
    monkeypatch.setattr(c10d, "_dump_nccl_trace_json", lambda *arguments: dump(*arguments, "nccl"), raising=False)


def test_a_batch_of_sends_is_no_collective() -> None:
    entries = [
        entry("nccl:coalesced", 1, 1, "completed"),  # its members were overwritten
        entry("nccl:all_reduce", 2, 1, "completed"),
        entry("nccl:send 0->1", 2, 2, "scheduled", is_p2p=True),
        entry("nccl:recv 0<-1", 2, 2, "scheduled", is_p2p=True),
        entry("nccl:coalesced", 2, 2, "completed"),
        entry("nccl:_broadcast_oop", 3, 2, "scheduled"),
        entry("nccl:ALLGATHER_coalesced", 3, 2, "started"),
    ]
    found = [(op.number, op.has_started, op.has_ended) for op in to_operations(entries)]
    assert found == [(2, True, True), (0, True, True), (3, True, False)]


def test_a_launch_that_has_raised_does_not_stay_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    states = ("scheduled", "completed", "scheduled")
    install_recorder(monkeypatch, "nccl2", [entry("nccl2:all_to_all_single", n, 0, s) for n, s in enumerate(states, 1)])
    assert DEVICE.problem() == ""
    assert [(op.name, op.has_ended) for op in DEVICE.operations()] == [
        ("alltoall_base", s) for s in (True, True, False)
    ]


def test_a_recorder_that_retires_entries_at_their_launch_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    install_recorder(monkeypatch, "nccl2", [entry("nccl2:send 0->1", 1, 1, "scheduled") | {"retired": True}])
    assert "does not learn when" in DEVICE.problem()


@pytest.mark.parametrize(("version", "is_read"), [("2.13.0", False), ("2.14.1", True)])
def test_freed_events_are_never_queried(monkeypatch: pytest.MonkeyPatch, version: str, is_read: bool) -> None:
    install_recorder(monkeypatch, "nccl", [entry("nccl:all_reduce", 1, 0, "completed")])
    monkeypatch.setattr(torch, "__version__", torch.torch_version.TorchVersion(version))
    monkeypatch.setenv("TORCH_NCCL_CUDA_EVENT_CACHE", "0")
    assert bool(DEVICE.operations()) == is_read
    assert ("TORCH_NCCL_CUDA_EVENT_CACHE" in DEVICE.problem()) != is_read


def test_timing_events_can_be_switched_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """The marks of the timeline then tell that an operation has not started."""
    monkeypatch.setenv("TORCH_NCCL_ENABLE_TIMING", "0")
    group = Mock(spec=["_enable_collectives_timing"])
    marks = LaunchMarks()
    marks.follow({"0": group}, 0)
    group._enable_collectives_timing.assert_not_called()
    operations = to_operations(entry("nccl:all_reduce", number, 0, "scheduled") for number in (1, 3))
    assert [op.has_started for op in marks.with_starts(operations, pending_mark_ns=2)] == [True, False]
