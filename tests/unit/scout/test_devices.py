"""On devices, what a rank has started counts, and not what its host has queued."""

from dataclasses import replace
from typing import Any

import pytest

from lmres.scout.hangs.activity import Activity
from lmres.scout.hangs.localize import HangDiagnosis, localize, localize_timeout
from lmres.scout.hangs.report import DeviceObservation, GroupObservation, WorkerObservation
from tests.unit.scout.sightings_kit import QUIET_MS, group, sights, worker


def on_gpu(entered: int, started: int, **fields: Any) -> GroupObservation:
    return replace(group(entered, 0, **fields), started=started)


def gpu(
    rank: int, doing: str, *groups: GroupObservation, stood_ms: int = QUIET_MS, age_ms: int = 50, **fields: Any
) -> WorkerObservation:
    stood_ms = 0 if doing == "idle" else stood_ms
    device = DeviceObservation(state=doing, quiet_ms=stood_ms, age_ms=age_ms, stall_ms=stood_ms)
    return worker(rank, *groups, **{"phase": "user", "device": device, **fields})


def outcome(found: HangDiagnosis | None) -> tuple[str, list[int]] | None:
    if found is None:
        return None
    return ("excused", []) if found.tolerated else (found.verdict, [s.rank for s in found.suspects])


def judged(*workers: WorkerObservation) -> tuple[str, list[int]] | None:
    return outcome(localize(sights(*workers)))


@pytest.mark.parametrize("phase", ["user", "forward", "backward", "optimizer", "collective"])
@pytest.mark.parametrize(("healthy", "hung"), [(10, 40), (10, 10), (40, 40), (40, 10)])
def test_a_hung_gpu_is_named_wherever_the_hosts_have_stopped(phase: str, healthy: int, hung: int) -> None:
    found = localize(sights(gpu(0, "waits", on_gpu(healthy, 10)), gpu(1, "works", on_gpu(hung, 9), phase=phase)))
    assert outcome(found) == ("attributed", [1])
    assert "number 10" in found.detail


def test_a_hung_gpu_is_named_while_its_host_still_runs() -> None:
    assert judged(gpu(0, "waits", on_gpu(10, 10)), gpu(1, "works", on_gpu(40, 9), quiet_ms=5)) == ("attributed", [1])


def test_the_pollers_delay_does_not_cost_another_timeout() -> None:
    assert judged(gpu(0, "waits", on_gpu(10, 10)), gpu(1, "works", on_gpu(40, 9), stood_ms=2_900)) == (
        "attributed",
        [1],
    )


@pytest.mark.parametrize("phase", ["user", "loader", "backward"])
def test_a_hung_host_is_named(phase: str) -> None:
    assert judged(gpu(0, "waits", on_gpu(40, 10)), gpu(1, "idle", on_gpu(9, 9), phase=phase)) == ("attributed", [1])


def test_a_host_that_holds_the_interpreter_lock_is_named_by_the_others() -> None:
    stuck = gpu(1, "works", on_gpu(9, 7), stood_ms=0, age_ms=QUIET_MS)
    assert judged(gpu(0, "waits", on_gpu(40, 10)), stuck) == ("attributed", [1])


def test_a_launch_that_blocks_with_the_gil_does_not_delay_the_verdict() -> None:
    frozen = {"activity": Activity.NOT_INSPECTED.value, "timeout_ms": 600_000, "stood_ms": 0, "age_ms": QUIET_MS}
    blocked = gpu(1, "works", on_gpu(40, 7), phase="backward", **frozen)
    assert judged(gpu(0, "waits", on_gpu(40, 10), timeout_ms=3_000), blocked) == ("inconclusive", [])


def test_without_evidence_of_the_devices_no_rank_is_named() -> None:
    old = {"stood_ms": 0, "age_ms": QUIET_MS}
    logs, hung = gpu(0, "works", on_gpu(10, 8), **old), gpu(1, "works", on_gpu(40, 8), **old)
    assert judged(logs, hung) == ("inconclusive", [])
    assert judged(gpu(0, "waits", on_gpu(10, 10)), hung) == ("inconclusive", [])
    assert judged(logs, gpu(1, "works", on_gpu(40, 9))) == ("inconclusive", [])


@pytest.mark.parametrize("doing", ["waits", "works"])
def test_devices_that_all_stand_at_one_place_blame_no_rank(doing: str) -> None:
    assert judged(gpu(0, doing, on_gpu(10, 9)), gpu(1, doing, on_gpu(40, 9))) == ("inconclusive", [])


def test_a_rank_that_is_left_inside_a_collective_is_not_blamed() -> None:
    """The network has failed after rank 0 had completed operation 9."""
    assert judged(gpu(0, "waits", on_gpu(10, 10)), gpu(1, "waits", on_gpu(10, 9))) == ("inconclusive", [])


def test_a_wait_on_the_host_does_not_excuse_a_hung_gpu() -> None:
    logs = gpu(0, "waits", on_gpu(10, 10), group(3, name="gloo"))
    hung = gpu(1, "works", on_gpu(10, 9), group(4, 3, name="gloo"), phase="collective")
    assert judged(logs, hung) == ("attributed", [1])


@pytest.mark.parametrize("doing", ["works", "idle"])
def test_ranks_that_may_wait_in_unrecorded_kernels_are_not_at_fault(doing: str) -> None:
    ranks = [gpu(0, "waits", on_gpu(10, 10)), gpu(1, doing, on_gpu(9, 9)), gpu(2, doing, on_gpu(9, 9))]
    assert judged(*ranks) == ("inconclusive", [1, 2])


def test_the_only_gpu_of_a_pipeline_that_does_not_wait_is_named() -> None:
    stages = [gpu(rank, "works" if rank == 1 else "waits", on_gpu(4, 4)) for rank in range(3)]
    assert judged(*stages) == ("attributed", [1])


@pytest.mark.parametrize(("age_ms", "verdict"), [(50, "attributed"), (QUIET_MS, "inconclusive")])
def test_a_host_for_which_all_gpus_wait_in_receives_is_named_if_its_gpu_is_idle(age_ms: int, verdict: str) -> None:
    stages = [gpu(0, "waits", on_gpu(4, 4)), gpu(1, "idle", on_gpu(4, 4), age_ms=age_ms), gpu(2, "waits", on_gpu(4, 4))]
    assert judged(*stages) == (verdict, [1])


def test_devices_that_move_and_a_host_that_evaluates_are_excused() -> None:
    waits = gpu(0, "waits", on_gpu(10, 10))
    assert judged(waits, gpu(1, "works", on_gpu(40, 9), stood_ms=100)) == ("excused", [])
    assert judged(waits, gpu(1, "idle", on_gpu(9, 9), quiet_ms=10)) == ("excused", [])
    assert judged(waits, gpu(1, "waits", on_gpu(12, 12), stood_ms=100)) == ("excused", [])


# -- after the backend's own timeout ----------------------------------------------------------------------------------

PATIENT: dict[str, Any] = {"timeout_ms": 600_000}


def after_abort(*workers: WorkerObservation, rank: int = 0) -> tuple[str, list[int]] | None:
    return outcome(localize_timeout(sights(*workers), {rank}))


@pytest.mark.parametrize("aborted", [0, 1])
def test_the_hung_gpu_is_named_whichever_rank_was_aborted(aborted: int) -> None:
    ranks = [gpu(0, "waits", on_gpu(10, 10), **PATIENT), gpu(1, "works", on_gpu(40, 9), **PATIENT)]
    ranks[aborted] = replace(ranks[aborted], state="Z")
    assert after_abort(*ranks, rank=aborted) == ("attributed", [1])


def test_the_watchdog_may_have_released_the_device_before_the_abort() -> None:
    device = DeviceObservation(state="idle", stall_ms=QUIET_MS)
    released = gpu(0, "idle", on_gpu(10, 10), state="Z", quiet_ms=300, device=device, **PATIENT)
    assert after_abort(released, gpu(1, "works", on_gpu(40, 9), **PATIENT)) == ("attributed", [1])


def test_a_rank_that_made_progress_until_the_abort_is_not_at_fault() -> None:
    aborted = gpu(0, "waits", on_gpu(10, 10), state="Z", **PATIENT)
    assert after_abort(aborted, gpu(1, "idle", on_gpu(9, 9), quiet_ms=10, **PATIENT)) == ("inconclusive", [1])


def test_an_abort_without_a_stall_is_no_hang() -> None:
    aborted = gpu(0, "waits", on_gpu(10, 10), state="Z", stood_ms=200)
    assert after_abort(aborted, gpu(1, "idle", on_gpu(9, 9))) is None
    assert after_abort(worker(0, group(10, 9), state="Z"), worker(1, group(9))) is None
