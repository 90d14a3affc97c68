"""The timeouts of a resume, and what excuses ranks that have exceeded theirs."""

from typing import Any

import pytest

from lmres.scout.hangs.localize import localize
from lmres.scout.hangs.report import EMPTY_PAGE_REASON, DeviceObservation, Phase, WorkerObservation
from lmres.scout.hangs.timeout import StallHistory, resume_timeout_ms, timeout_ms
from tests.unit.scout.sightings_kit import report_of

QUICK = StallHistory(longest_ms=100, setup_ms=5_000, first_step_ms=1_000, has_stepped=True)


@pytest.mark.parametrize("phase", ["user", "forward", "backward", "optimizer", "collective"])
def test_the_resume_timeout_follows_earlier_workers(phase: Phase) -> None:
    assert resume_timeout_ms("auto", QUICK, phase=phase, in_loop=True) == 60_000
    assert resume_timeout_ms(3.0, QUICK, phase=phase, in_loop=True) == 45_000
    assert resume_timeout_ms(100.0, QUICK, phase=phase, in_loop=True) == 300_000
    assert (
        resume_timeout_ms("auto", StallHistory(first_step_ms=400_000, has_stepped=True), phase=phase, in_loop=True)
        == 1_200_000
    )
    assert resume_timeout_ms("auto", StallHistory(), phase=phase, in_loop=True) is None


def test_a_long_setup_does_not_lengthen_the_limit_of_the_loop() -> None:
    history = StallHistory(has_stepped=True)
    history.record_startup(900_000, phase="start", in_loop=False)
    assert resume_timeout_ms("auto", history, phase="start", in_loop=False) == 2_700_000
    assert resume_timeout_ms("auto", history, phase="forward", in_loop=True) == 60_000


@pytest.mark.parametrize(("phase", "in_loop"), [("loader", True), ("checkpoint_io", True), ("collective", False)])
def test_what_may_be_slower_this_time_keeps_its_limit(phase: Phase, in_loop: bool) -> None:
    assert resume_timeout_ms("auto", QUICK, phase=phase, in_loop=in_loop) is None


def test_the_long_timeout_is_at_least_that_of_the_programs_group() -> None:
    assert timeout_ms("auto", QUICK, phase="user") == 600_000
    assert timeout_ms("auto", QUICK, phase="user", group_timeout_ms=3_600_000) == 3_600_000
    assert timeout_ms("auto", QUICK, phase="checkpoint_io", steps=0, in_loop=False) == 600_000


def is_excused(*workers: dict[str, Any], auto: bool = True) -> bool:
    sights = tuple(
        WorkerObservation(rank=rank, local_rank=rank, pid=1, step=9, phase_ms=0, **fields)
        for rank, fields in enumerate(workers)
    )
    return localize([report_of(*sights, generation=2, timeout_ms=60_000, auto=auto)]).tolerated


def test_a_rank_that_shows_signs_of_work_excuses_the_others() -> None:
    works = {"phase": "backward", "quiet_ms": 70_000, "timeout_ms": 600_000, "activity": "is running code"}
    blocked = {"phase": "forward", "quiet_ms": 70_000}
    assert is_excused(works, blocked, blocked)
    assert not is_excused(works | {"activity": ""}, blocked, blocked)
    assert not is_excused(works, blocked | {"state": "T"})
    on_stuck_gpu = blocked | {"device": DeviceObservation(state="works", quiet_ms=70_000)}
    assert not is_excused(works | {"quiet_ms": 400_000}, on_stuck_gpu)
    assert not is_excused(blocked, blocked)


def test_a_rank_whose_state_is_still_arriving_excuses_any_wait() -> None:
    waits = {"phase": "collective", "quiet_ms": 10**7, "on_way_back": True}
    loads = {"phase": "start", "quiet_ms": 1_000, "on_way_back": True, "blind": EMPTY_PAGE_REASON}
    assert is_excused(waits, loads)
    assert not is_excused(waits, loads | {"quiet_ms": 600_000})
    assert not is_excused(waits, loads | {"blind": "the page has 0 bytes"})


@pytest.mark.parametrize("auto", [True, False])
def test_progress_during_the_resume_excuses_any_wait(auto: bool) -> None:
    waits = {"phase": "collective", "quiet_ms": 10**8, "on_way_back": True}
    assert is_excused(waits, {"phase": "backward", "quiet_ms": 10, "on_way_back": True}, auto=auto)
    assert not is_excused(waits, {"phase": "user", "quiet_ms": 60_000, "on_way_back": True}, auto=auto)
    assert not is_excused(waits, {"phase": "user", "quiet_ms": 10, "on_way_back": True, "state": "T"}, auto=auto)
