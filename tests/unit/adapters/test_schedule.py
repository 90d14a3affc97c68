"""The reasons for a snapshot, each by the steps that it names."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch.distributed as dist

from lmres.adapters.snapshots.destination import Urgency
from lmres.adapters.snapshots.schedule import SnapshotSchedule
from lmres.adapters.verification import ranks
from lmres.gemini.client.worker import NoVault
from lmres.gemini.protocol.coordinator import GroupSchedule
from lmres.gemini.protocol.messages import CaptureMissed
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


def schedule_of(agreed: GroupSchedule | None = None, **settings: int) -> SnapshotSchedule:
    vault = NoVault()
    vault.agreed_steps = agreed or vault.agreed_steps
    return SnapshotSchedule(replace(RARE, **settings), vault)


def steps(schedule: SnapshotSchedule, urgency: Urgency = Urgency.BEST_EFFORT) -> list[int]:
    return [step for step in range(1, 11) if schedule.urgency(step) is urgency]


def test_the_interval_is_the_policys_or_else_the_groups() -> None:
    assert steps(schedule_of(GroupSchedule(interval=4), interval_steps=3)) == [3, 6, 9]
    assert steps(schedule_of(GroupSchedule(interval=4), interval_steps=0)) == [4, 8]


def test_an_extra_step_replaces_a_missed_one() -> None:
    assert steps(schedule_of(GroupSchedule(extra_step=7))) == [7]


def test_the_step_at_which_replicas_differed_is_forced() -> None:
    assert steps(schedule_of(differed_at_step=7), Urgency.FORCED) == [7]


def test_kept_steps_are_forced() -> None:
    assert steps(schedule_of(keep_every=5), Urgency.FORCED) == [5, 10]


def test_a_snapshot_that_has_died_with_its_vault_counts_as_missed() -> None:
    vault = NoVault()
    schedule = SnapshotSchedule(RARE, vault)
    schedule.on_capture_start(1000)
    schedule.on_sealed(blocking_s=0.0, background_s=0.0)
    assert schedule.last_missed_step(1010, start_step=0) == 0
    vault.pid += 1
    assert schedule.last_missed_step(1010, start_step=0) == 1000
    schedule.on_capture_start(1020)
    schedule.on_sealed(blocking_s=0.0, background_s=0.0)
    assert schedule.last_missed_step(1030, start_step=0) == 0


def test_a_rank_that_lengthens_the_interval_keeps_its_step_due_for_slower_ranks():
    vault = NoVault()
    vault.report = Mock()
    schedule = SnapshotSchedule(replace(RARE, interval_steps=0), vault)
    schedule.on_capture_start(2)
    schedule.on_sealed(blocking_s=60.0, background_s=0.0)
    schedule.on_capture_start(3)
    request, pace = (call.args[0] for call in vault.report.call_args_list)
    slower = schedule_of(GroupSchedule(interval=pace.choice.steps, extra_step=request.extra_step), interval_steps=0)
    assert steps(slower) == [3, 4, 8]


@pytest.mark.parametrize(("step_s", "reports"), [(6.0, [CaptureMissed(5)]), (0.01, [])])
def test_a_miss_between_slow_steps_frees_the_other_ranks_buffers_before_the_next_capture(step_s, reports):
    vault = NoVault()
    vault.report = Mock()
    schedule = SnapshotSchedule(replace(RARE, interval_steps=4), vault)
    schedule.tuner.choice = replace(schedule.tuner.choice, step_s=step_s)
    schedule.report_missed(4, 5, is_deferred=False)
    assert [call.args[0] for call in vault.report.call_args_list] == reports


def test_a_snapshot_follows_a_save_that_no_rank_has_noticed():
    vault = NoVault()
    vault.report = Mock()
    SnapshotSchedule(RARE, vault).on_user_save(8)
    assert steps(schedule_of(GroupSchedule(extra_step=vault.report.call_args.args[0].extra_step))) == [9]


def test_asking_for_saves_does_not_fail_after_rank_0_has_died(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Mock(**{"check.side_effect": dist.DistNetworkError("Broken pipe")})
    monkeypatch.setattr(ranks, "_rank", lambda: 1)
    monkeypatch.setattr(ranks, "_store", lambda: store)
    schedule = schedule_of()
    while not store.check.called:
        schedule.user_saves.on_step()
    assert steps(schedule) == []
