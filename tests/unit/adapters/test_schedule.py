"""The reasons for a snapshot, each by the steps that it names."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch.distributed as dist

from lmres.adapters.proof import ranks
from lmres.adapters.snapshots.schedule import SnapshotSchedule, Urgency
from lmres.gemini.client.worker import NoVault
from lmres.gemini.protocol.coordinator import AgreedSteps
from lmres.link.settings import ResumeSettings

RARE = ResumeSettings(
    vault="",
    run_id="",
    generation=1,
    resume="auto",
    resume_step=0,
    interval_steps=1000,
    overhead_budget=0.01,
    topology="",
)


def schedule_of(agreed: AgreedSteps | None = None, **settings: int) -> SnapshotSchedule:
    vault = NoVault()
    vault.agreed = agreed or vault.agreed
    return SnapshotSchedule(replace(RARE, **settings), vault, on_intervals=lambda *_: None)


def steps(schedule: SnapshotSchedule, urgency: Urgency = Urgency.WANTED) -> list[int]:
    return [step for step in range(1, 11) if schedule.urgency(step) is urgency]


def test_the_interval_is_the_policys_or_else_the_groups() -> None:
    assert steps(schedule_of(AgreedSteps(interval=4), interval_steps=3)) == [3, 6, 9]
    assert steps(schedule_of(AgreedSteps(interval=4), interval_steps=0)) == [4, 8]


def test_an_extra_step_replaces_a_missed_one() -> None:
    assert steps(schedule_of(AgreedSteps(extra_step=7))) == [7]


def test_the_step_at_which_replicas_differed_is_forced() -> None:
    assert steps(schedule_of(differed_at_step=7), Urgency.FORCED) == [7]


def test_a_request_lasts_until_it_is_tried() -> None:
    schedule = schedule_of()
    schedule.request()
    assert schedule.urgency(5) is schedule.urgency(6) is Urgency.WANTED
    schedule.tried()
    assert steps(schedule) == []


def test_kept_steps_are_forced_but_not_again_after_a_wait_in_vain() -> None:
    schedule = schedule_of(keep_every=5)
    assert steps(schedule, Urgency.FORCED) == [5, 10]
    schedule.waited_in_vain()
    assert steps(schedule) == [5, 10]
    schedule.sealed(blocking_s=0.0, beside_s=0.0)
    assert steps(schedule, Urgency.FORCED) == [5, 10]


def test_a_snapshot_that_has_died_with_its_vault_counts_as_missed() -> None:
    vault = NoVault()
    schedule = SnapshotSchedule(RARE, vault, on_intervals=lambda *_: None)
    schedule.began(1000, modules=1)
    schedule.sealed(blocking_s=0.0, beside_s=0.0)
    assert schedule.missed_before(1010, started_at=0) == 0
    vault.pid += 1
    assert schedule.missed_before(1010, started_at=0) == 1000
    schedule.began(1020, modules=1)
    schedule.sealed(blocking_s=0.0, beside_s=0.0)
    assert schedule.missed_before(1030, started_at=0) == 0


def test_a_rank_that_lengthens_the_interval_keeps_its_step_due_for_slower_ranks():
    vault = NoVault()
    vault.report = Mock()
    schedule = SnapshotSchedule(replace(RARE, interval_steps=0), vault, on_intervals=lambda *_: None)
    schedule.began(2, modules=1)
    schedule.sealed(blocking_s=60.0, beside_s=0.0)
    schedule.began(3, modules=1)
    request, pace = (call.args[0] for call in vault.report.call_args_list)
    slower = schedule_of(AgreedSteps(interval=pace.choice.steps, extra_step=request.extra_step), interval_steps=0)
    assert steps(slower) == [3, 4, 8]


def test_a_snapshot_follows_a_save_that_no_rank_has_noticed():
    vault = NoVault()
    vault.report = Mock()
    SnapshotSchedule(RARE, vault, on_intervals=lambda *_: None).after_own_save(8)
    assert steps(schedule_of(AgreedSteps(extra_step=vault.report.call_args.args[0].extra_step))) == [9]


def test_asking_for_saves_does_not_fail_after_rank_0_has_died(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Mock(**{"check.side_effect": dist.DistNetworkError("Broken pipe")})
    monkeypatch.setattr(ranks, "_rank", lambda: 1)
    monkeypatch.setattr(ranks, "_store", lambda: store)
    schedule = schedule_of()
    while not store.check.called:
        schedule.saves.stepped()
    assert steps(schedule) == []
