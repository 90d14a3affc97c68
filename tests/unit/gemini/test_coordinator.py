import random

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from lmres.gemini.protocol.coordinator import GroupSchedule, GroupVerdict, VaultReport
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.retention import Retention
from tests.unit.gemini.reports import coordinator, has, key, keys
from tests.unit.gemini.vaults import Group


@pytest.fixture
def group():
    return coordinator()


def test_the_safe_key_is_the_newest_that_all_vaults_have(group):
    assert group.add_reports(has("a", 1, 2, settled_step=2)).safe is None
    assert group.add_reports(has("b", 1, settled_step=1)).safe == key(1)
    assert group.add_reports(has("b", 1, 2, settled_step=2)).safe == key(2)


def test_safe_never_goes_back(group):
    group.add_reports(has("a", 2, settled_step=2))
    group.add_reports(has("b", 2, settled_step=2))
    group.add_reports(has("a", 1, settled_step=1))
    assert group.add_reports(has("b", 1, settled_step=1)).safe == key(2)


def test_a_key_that_one_vault_missed_is_aborted_for_good(group):
    group.add_reports(has("a", 1, settled_step=1))
    verdict = group.add_reports(has("b", settled_step=1))
    assert verdict.is_aborted(key(1)) and verdict.is_reusable(key(1))
    assert not verdict.is_aborted(key(2)) and not verdict.is_reusable(key(2))
    verdict = group.add_reports(has("b", 1, settled_step=1))
    assert verdict.safe is None and verdict.is_aborted(key(1))


def test_all_ranks_capture_at_the_longest_requested_interval(group):
    assert group.add_reports(has("a", settled_step=-1)).steps.interval == 0
    assert group.add_reports(has("a", settled_step=-1, interval=64)).steps.interval == 64
    assert group.add_reports(has("b", settled_step=-1, interval=128)).steps.interval == 128
    assert group.add_reports(has("b", settled_step=-1, interval=8)).steps.interval == 64


def test_a_key_that_waits_for_its_copies_is_not_aborted(group):
    group.add_reports(has("a", 1, settled_step=1))
    verdict = group.add_reports(VaultReport(node_id="b", seen=keys(1), settled_step=0))
    assert not verdict.is_aborted(key(1))
    assert group.add_reports(has("b", 1, settled_step=1)).safe == key(1)


def test_a_key_that_some_ranks_missed_is_aborted():
    verdict = coordinator("a").add_reports(VaultReport(node_id="a", seen=keys(1), settled_step=1))
    assert verdict.is_aborted(key(1))


def test_only_aborted_keys_and_keys_older_than_the_safe_one_are_reusable():
    verdict = GroupVerdict(safe=key(5), aborted=(key(8),))
    assert [k for k in range(4, 10) if verdict.is_reusable(key(k))] == [4, 8]
    assert verdict.is_reusable(None)


def test_strangers_do_not_count():
    assert coordinator("a").add_reports(has("x", 1, settled_step=9)).safe is None


def test_the_first_safe_key_after_each_multiple_is_persisted_once():
    group = coordinator("a", durable_interval=10)
    ordered = [group.add_reports(has("a", s, settled_step=s)).persist[-1:] for s in (3, 9, 12, 15, 19, 20, 41, 42)]
    assert [k[0].step if k else None for k in ordered] == [None, None, 12, 12, 12, 20, 41, 41]


def test_a_restored_step_is_not_persisted_again():
    group = coordinator("a", durable_interval=10, safe=SnapshotKey(20, 1))
    assert (
        group.add_reports(VaultReport(node_id="a", complete=frozenset({SnapshotKey(21, 2)}), settled_step=21)).persist
        == ()
    )


def test_files_older_than_the_kept_ones_are_deleted():
    group = coordinator(durable_interval=10, retention=Retention(newest=2))
    group.add_reports(has("a", settled_step=0, durable=keys(10, 20, 30, 40)))
    assert group.add_reports(has("b", settled_step=0, durable=keys(10, 20))).delete == ()
    assert group.add_reports(has("b", settled_step=0, durable=keys(10, 20, 30))).delete == keys_in_order(10)
    assert group.add_reports(has("b", settled_step=0, durable=keys(40))).delete == keys_in_order(10, 20)


def test_no_files_are_deleted_before_a_new_key_is_safe():
    group = coordinator(durable_interval=10, retention=Retention(newest=2), safe=key(30))
    for name in "ab":
        assert group.add_reports(has(name, settled_step=30, durable=keys(10, 20, 30))).delete == ()
    group.add_reports(has("a", 31, settled_step=31, durable=keys(10, 20, 30)))
    assert group.add_reports(has("b", 31, settled_step=31, durable=keys(10, 20, 30))).delete == keys_in_order(10)


def test_deleted_files_do_not_pile_up():
    group, files = coordinator(durable_interval=1), {"a": set(), "b": set()}
    for step in range(1, 200):
        for name, written in files.items():
            written.add(key(step))
            verdict = group.add_reports(has(name, step, settled_step=step, durable=frozenset(written)))
            written -= set(verdict.delete)
            assert len(verdict.delete) < 5
    assert {len(written) for written in files.values()} <= {2, 3}


def keys_in_order(*steps: int) -> tuple[SnapshotKey, ...]:
    return tuple(key(s) for s in steps)


def test_one_missed_capture_causes_no_back_off():
    group = Group.of(count=2, ranks=1, replicated=True)
    group.vaults["v1"].verdict = GroupVerdict(steps=GroupSchedule(not_before=3))
    group.run(ticks=30, delay=lambda m: 0)
    assert group.coordinator.verdict().steps.not_before == 0 and group.safes[-1].step == 30


def test_aborted_keys_do_not_pile_up(group):
    for step in range(1, 500):
        group.add_reports(has("a", *([step] if step % 2 else []), settled_step=step))
        verdict = group.add_reports(has("b", *([] if step % 2 else [step]), settled_step=step))
        assert len(verdict.aborted) < 5


@pytest.mark.slow
@pytest.mark.parametrize("slow", range(0, 40, 3))
@pytest.mark.parametrize("ranks", [1, 2])
def test_training_faster_than_the_messages_is_still_protected(slow, ranks):
    group = Group.of(count=3, ranks=ranks, replicated=True)
    waits = {"v0": 0, "v1": slow, "v2": slow // 2, "coordinator": 0}
    group.run(ticks=1500, delay=lambda m: waits[m.to])
    assert len(group.safes) >= 1500 // (12 * (slow + 1)), group.safes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_any_delays_within_bounds(seed):
    chance = random.Random(seed)
    most = chance.choice((1, 3, 10, 30))
    group = Group.of(
        count=chance.randint(1, 5),
        ranks=chance.randint(1, 2),
        replicated=chance.random() < 0.7,
        interval=chance.choice((1, 1, 3)),
        safe=chance.choice((None, SnapshotKey(7, 1))),
        durable_interval=chance.choice((None, 1, 5)),
    )
    group.run(ticks=800, delay=lambda m: chance.randint(0, most))
    assert len(group.safes) >= 800 // (25 * (most + 3)), group.safes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_keys_kept_for_replay_do_not_stop_captures(seed):
    chance = random.Random(seed)
    most = chance.choice((0, 1, 5, 20))
    group = Group.of(count=chance.randint(2, 4), ranks=chance.randint(1, 2), replicated=True, anchors=True)
    group.run(ticks=800, delay=lambda m: chance.randint(0, most))
    assert len(group.safes) >= 800 // (25 * (most + 3)), group.safes
    assert len(group.anchors) >= 3, group.anchors


class Vaults(RuleBasedStateMachine):
    """Steps and deliveries in any order. Afterwards, with fair delivery, captures must continue."""

    group: Group

    @initialize(
        count=st.integers(1, 4),
        ranks=st.integers(1, 2),
        replicated=st.booleans(),
        restored=st.booleans(),
        every=st.sampled_from([None, 1, 3]),
        anchors=st.booleans(),
    )
    def begin(self, restored, every, **shape):
        self.group = Group.of(safe=SnapshotKey(4, 1) if restored else None, durable_interval=every, **shape)

    @rule(data=st.data())
    def step(self, data):
        name = data.draw(st.sampled_from(sorted(self.group.vaults)))
        rank = data.draw(st.integers(0, self.group.vaults[name].ranks - 1))
        if self.group.may_step(name, rank):
            self.group.vaults[name].advance(rank)

    @precondition(lambda self: self.group.bag)
    @rule(data=st.data())
    def arrive(self, data):
        index = data.draw(st.integers(0, len(self.group.bag) - 1))
        self.group.deliver(self.group.bag.pop(index))

    @precondition(lambda self: self.group.bag)
    @rule(data=st.data())
    def arrive_twice(self, data):
        self.group.deliver(data.draw(st.sampled_from(self.group.bag)))

    @precondition(lambda self: self.group.bag)
    @rule()
    def newest_arrives_first(self):
        self.group.deliver(self.group.bag.pop())

    @invariant()
    def a_key_is_held_by_all(self):
        if hasattr(self, "group"):
            self.group.check()

    def teardown(self):
        if not hasattr(self, "group"):
            return
        self.group.settle()
        before, rounds = self.group.coordinator.safe, 0
        while self.group.coordinator.safe in (None, before):
            rounds += 1
            assert rounds < 20 + 2 * self.group.coordinator.verdict().steps.not_before, "captures have stopped"
            for name, vault in self.group.vaults.items():
                for rank in range(vault.ranks):
                    if self.group.may_step(name, rank):
                        vault.advance(rank)
            self.group.settle()


Vaults.TestCase.settings = settings(
    max_examples=200, stateful_step_count=60, deadline=None, suppress_health_check=list(HealthCheck)
)
TestVaults = pytest.mark.slow(Vaults.TestCase)


def test_a_late_coordinator_takes_over_the_safe_key():
    """Each vault reports the safe key it knows. The coordinator sends no verdict before all have reported."""
    group = coordinator("a", "b", "c", safe=SnapshotKey(1, 0))
    group.add_reports(has("a", settled_step=0))
    group.add_reports(has("b", 5, 6, settled_step=6, safe=key(5)))
    assert not group.has_all_reports
    assert not group.verdict().aborted
    verdict = group.add_reports(has("c", 5, 6, settled_step=6, safe=key(6)))
    assert group.has_all_reports
    assert verdict.safe == key(6)
    verdict = group.add_reports(has("a", 9, settled_step=9))
    assert not verdict.is_reusable(key(6)), "the safe key stays until a newer one is safe"
    group.add_reports(has("b", 9, settled_step=9))
    assert group.add_reports(has("c", 9, settled_step=9)).safe == key(9)
