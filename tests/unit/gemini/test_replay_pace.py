"""Replay has its own pace: within the budget, the same on all ranks, and independent of snapshots."""

from dataclasses import replace

import pytest

from lmres.gemini.protocol.certify import Certifier, ReplayResult, StateDigest
from lmres.gemini.protocol.coordinator import Coordinator, GroupVerdict, VaultReport
from lmres.gemini.protocol.interval import MAX_TRIAL_SAMPLES, CostSample, IntervalChoice, IntervalConfig, IntervalTuner
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.lag import CaptureTimes
from lmres.gemini.protocol.replay_pace import ReplayLoad, ReplayPace

PARTS = 80
HALF_HOUR_STEPS = 1800
DEFAULTS = IntervalConfig(replay_steps=10)


def choose(load: ReplayLoad, capture_s: float, config: IntervalConfig = DEFAULTS) -> IntervalChoice:
    """Return the intervals after some days with steps of one second."""
    tuner = IntervalTuner(config)
    for _ in range(MAX_TRIAL_SAMPLES):
        tuner.add_sample(CostSample(steps=100_000, wall_s=100_000 + capture_s, capture_s=capture_s))
        tuner.set_replay_load(load)
    return tuner.choice


def test_a_pass_that_costs_two_steps_is_not_slowed_by_rare_snapshots() -> None:
    choice = choose(ReplayLoad(PARTS, 2 / PARTS), capture_s=1.0)
    assert (choice.steps, choice.replay_steps) == (512, 10)


def test_checkpoints_hold_newer_snapshots_if_a_pass_is_slow() -> None:
    choice = choose(ReplayLoad(PARTS, 0.01), 1.0, replace(DEFAULTS, checkpoint_interval_s=600))
    assert choice.steps + 600 + PARTS * choice.replay_steps <= HALF_HOUR_STEPS


@pytest.mark.parametrize("capture_s", [0.001, 1.0, 3.8, 60.0])
@pytest.mark.parametrize("replay_s", [0.001, 0.04, 5.0])
def test_snapshots_and_replays_stay_within_the_budget(capture_s: float, replay_s: float) -> None:
    choice = choose(ReplayLoad(PARTS, replay_s), capture_s)
    assert capture_s / choice.steps + replay_s / choice.replay_steps <= DEFAULTS.overhead_budget


def test_a_short_pass_takes_an_eighth_of_the_budget() -> None:
    assert choose(ReplayLoad(4, 0.1), capture_s=1.0).replay_steps == 80


def test_with_a_fixed_snapshot_interval_the_policy_sets_the_pace() -> None:
    assert choose(ReplayLoad(4, 5.0), 1.0, replace(DEFAULTS, interval_steps=500)).replay_steps == 10


class Run:
    """Three ranks that follow the coordinator's pace. Rank N receives each verdict N steps late."""

    def __init__(self, snapshot_steps: int) -> None:
        members = frozenset("012")
        self.certifier = Certifier(members=members, origin=1)
        self.coordinator = Coordinator(members=members, certifier=self.certifier)
        self.snapshot_steps = snapshot_steps
        self.paces = [ReplayPace(10)] * 3

    def step(self, step: int, *, request: int, wrong_part: int | None = None) -> GroupVerdict:
        for rank, pace in enumerate(self.paces):
            report = VaultReport(node_id=str(rank), ranks=(rank,), room=True, replay_interval=request)
            if step % self.snapshot_steps == 0:
                key = SnapshotKey(step, 1)
                digests = {key: {rank: StateDigest(layout="l", digest=str(step))}}
                report = replace(report, complete=frozenset({key}), prints=digests)
            if (turn := pace.turn_at(step)) is not None:
                part = turn % PARTS
                digest = str((rank, part) == (2, wrong_part))
                result = ReplayResult(step=step, part=part, parts=PARTS, what=f"part {part}", digest=digest)
                report = replace(report, replays=((rank, result),))
            verdict = self.coordinator.add_reports(report)
        self.paces = [verdict.steps.replays, *self.paces[:-1]]
        return verdict


@pytest.mark.slow
@pytest.mark.parametrize("snapshot_steps", [8, 512])
def test_the_anchor_stays_young_while_the_pace_changes_and_predates_a_fault(snapshot_steps: int) -> None:
    run = Run(snapshot_steps)
    fault_step = 3000
    for step in range(1, fault_step + 11 * PARTS):
        verdict = run.step(step, request=10 + step // 97 % 2, wrong_part=5 if step >= fault_step else None)
        if run.certifier.group.findings:
            break
        assert step - (verdict.anchor.step if verdict.anchor else 0) <= HALF_HOUR_STEPS
        assert len(verdict.kept) <= 2

    (finding,) = run.certifier.group.findings
    assert finding.groups == ((0, 1), (2,)) and finding.key.step == step
    assert finding.trusted in verdict.kept and step - HALF_HOUR_STEPS <= finding.trusted.step < fault_step


def test_the_age_of_a_checkpoint_survives_a_restart_and_other_keys_are_forgotten() -> None:
    times = CaptureTimes()
    keys = [SnapshotKey(step, 1) for step in range(200)]
    for key in keys:
        times.record(key, float(key.step))
        times.prune(GroupVerdict(safe=key, persist=(key,), kept_files=(keys[0],)))
    times.prune(GroupVerdict(safe=keys[-1]))
    assert [times.age_s(key, 300.0) for key in (keys[0], keys[1], keys[-1], None)] == [300.0, None, 101.0, None]
