"""Comparing replicas: which ranks are replicas, what differs, and what replay certifies."""

from collections.abc import Collection, Mapping
from dataclasses import fields, replace
from typing import Any

import pytest

from lmres.gemini.protocol.certify import (
    Certifier,
    CheckCoverage,
    CheckHistory,
    ReplayResult,
    ReplicaMismatch,
    StateDigest,
)
from lmres.gemini.protocol.coordinator import Coordinator, VaultReport
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.scout.corruption.judge import NOT_FINITE
from lmres.scout.corruption.program_changes import ProgramChanges
from tests.unit.gemini.reports import key

PARTS = 3


def taken(news: list) -> list:
    return [news.pop(0) for _ in list(news)]


class Group:
    """Nodes with one vault and one rank each. All ranks capture and report each step."""

    def __init__(self, ranks: int = 3, *, base: SnapshotKey | None = None, **settings: Any) -> None:
        self.names = [f"n{rank}" for rank in range(ranks)]
        self.coordinator = Coordinator(members=frozenset(self.names), safe=base)
        known = {field.name: settings.pop(field.name) for field in fields(CheckHistory) if field.name in settings}
        learned = settings.pop("before").export_history() if "before" in settings else CheckHistory(**known)
        self.certifier = Certifier(
            members=self.coordinator.members, origin=1, base=base, history=learned or CheckHistory(), **settings
        )
        self.coordinator.certifier = self.certifier
        self.newest = base.step if base is not None else 0
        if base is not None:
            self.step(base.step, origin=base.origin)

    def step(
        self,
        step: int,
        differs: Mapping[int, str] | None = None,
        *,
        origin: int = 1,
        layout: str = "l",
        finite: bool = True,
        replay: Mapping[int, ReplayResult] | None = None,
        room: bool = True,
    ) -> None:
        """Capture a step on all ranks. ``differs``: the digests of ranks that differ from the others."""
        self.newest = step
        at = SnapshotKey(step, origin)
        for rank in range(len(self.names)):
            said = StateDigest(layout=layout, digest=(differs or {}).get(rank, f"d{step}"), finite=finite)
            replays = ((rank, replay[rank]),) if replay is not None and rank in replay else ()
            self.reports(rank, at, settled_step=step, prints={at: {rank: said}}, replays=replays, room=room)

    def reports(self, rank: int, *whole: SnapshotKey, **more: Any) -> None:
        """Let the vault of one rank report these keys as whole."""
        held = frozenset(whole)
        self.coordinator.add_reports(
            VaultReport(node_id=self.names[rank], complete=held, seen=held, ranks=(rank,), **more)
        )

    def replayed(
        self,
        step: int,
        part: int,
        *,
        differs: Mapping[int, str] | None = None,
        state: Mapping[int, str] | None = None,
        **more: Any,
    ) -> None:
        same = ReplayResult(step=step, part=part, parts=PARTS, what=f"part {part}", digest="same", **more)
        said = {rank: replace(same, digest=(differs or {}).get(rank, "same")) for rank in range(len(self.names))}
        self.step(step, state, replay=said)

    @property
    def safe(self) -> SnapshotKey | None:
        return self.coordinator.safe

    def findings(self) -> list[ReplicaMismatch]:
        return taken(self.certifier.group.findings)

    def told(self) -> list[CheckCoverage]:
        return taken(self.certifier.group.coverage)


@pytest.fixture
def group() -> Group:
    return Group()


# -- state ------------------------------------------------------------------------------------------------------------


def test_a_key_whose_replicas_differ_never_becomes_safe(group: Group) -> None:
    group.step(1)
    group.step(2, {1: "flipped"})
    assert group.safe == key(1) and group.coordinator.verdict().is_aborted(key(2))
    assert group.findings() == [ReplicaMismatch(check="state", key=key(2), groups=((0, 2), (1,)), trusted=key(1))]
    group.step(3, {1: "still"})
    assert group.safe == key(1) and group.findings() == [], "the finding is not repeated"


def test_a_key_whose_replicas_agree_is_verified(group: Group) -> None:
    group.step(1)
    assert group.coordinator.verdict().verified == (key(1),)


def test_a_state_that_is_not_finite_is_safe_but_not_verified(group: Group) -> None:
    group.step(1)
    group.step(2, finite=False)
    assert group.safe == key(2) and group.coordinator.verdict().verified == ()


def test_a_single_rank_is_not_verified_and_that_is_reported_once() -> None:
    group = Group(1)
    group.step(1)
    group.step(2)
    assert group.safe == key(2) and group.coordinator.verdict().verified == ()
    assert group.told() == [CheckCoverage(check="state", ranks=(), uncovered=(0,))]


def test_ranks_that_never_agreed_are_not_compared() -> None:
    """As with a sharded optimizer, or with parameters of a rank's own."""
    group = Group(4)
    group.step(1, {2: "own", 3: "another"})
    group.step(2, {2: "x", 3: "y"})
    assert group.safe == key(2) and group.findings() == [] and group.coordinator.verdict().verified == ()
    assert group.told() == [CheckCoverage(check="state", ranks=(0, 1), uncovered=(2, 3))]
    group.step(3, {0: "flipped", 2: "x", 3: "y"})
    assert [f.groups for f in group.findings()] == [((0,), (1,))]


def test_shards_are_compared_along_the_replicated_dimension() -> None:
    group = Group(4)
    for step in (1, 2):
        group.step(step, {0: f"left {step}", 1: f"right {step}", 2: f"left {step}", 3: f"right {step}"})
    assert group.coordinator.verdict().verified == (key(2),)
    group.step(3, {0: "left", 1: "right", 2: "left", 3: "wrong"})
    assert [f.groups for f in group.findings()] == [((1,), (3,))]


def test_ranks_equal_in_the_restored_key_are_compared_from_the_first_step_on() -> None:
    base = SnapshotKey(7, 0)
    group = Group(base=base)
    group.step(8, {2: "flipped"})
    assert group.safe == base and [f.groups for f in group.findings()] == [((0, 1), (2,))]


def test_ranks_of_another_layout_are_not_compared() -> None:
    group = Group(2)
    group.step(1)
    group.reports(0, key(2), settled_step=2)
    assert group.findings() == []


def test_if_all_differ_from_each_other_the_program_causes_it() -> None:
    """As with local SGD that begins later."""
    group = Group(3)
    group.step(1)
    group.told()
    group.step(2, {0: "a", 1: "b", 2: "c"})
    assert group.safe == key(2) and group.findings() == []
    assert [t.uncovered for t in group.told()] == [(0, 1, 2)]
    group.step(3, {0: "a", 1: "b", 2: "c"})
    assert group.safe == key(3)


def test_a_difference_that_begins_with_a_resume_is_never_the_programs_own() -> None:
    before = Group(3)
    before.step(1)
    for _ in range(2):  # also when it comes again in the same way
        before = Group(3, base=SnapshotKey(1, 0), before=before.certifier)
        before.step(2, {0: "a", 1: "b", 2: "c"})
        assert before.safe == SnapshotKey(1, 0) and [each.key for each in before.findings()] == [key(2)]


def test_if_ranks_differ_in_the_same_way_again_the_program_causes_it() -> None:
    first = Group(2)
    first.step(1)
    first.step(2, {0: "a", 1: "b"})
    again = Group(2, base=SnapshotKey(1, 0), before=first.certifier)
    assert again.certifier.history.tied_mismatch == (key(2), {0: "a", 1: "b"})
    again.step(2, {0: "a", 1: "b"})
    assert again.safe == key(2) and again.findings() == []


@pytest.mark.parametrize(("digests", "is_fault"), [({0: "c", 1: "d"}, False), ({0: "a", 1: "d"}, True)])
def test_a_training_that_is_not_reproducible_may_differ_again(digests: dict[int, str], is_fault: bool) -> None:
    """As local SGD after a warm-up does on GPUs. If one rank repeats its result, the other one should too."""
    first = Group(2)
    first.step(1)
    first.step(2, {0: "a", 1: "b"})
    again = Group(2, base=SnapshotKey(1, 0), before=first.certifier)
    again.step(2, digests)
    assert bool(again.findings()) == is_fault
    assert (again.safe == key(2)) != is_fault


def after_a_difference_at_step_8(ranks: int = 2) -> Group:
    first = Group(ranks)
    first.step(1)
    first.step(8, {1: "drifted"})
    return Group(ranks, base=SnapshotKey(1, 0), before=first.certifier)


def test_a_repeat_that_compares_earlier_waits_for_the_step_that_differed() -> None:
    again = after_a_difference_at_step_8()
    again.step(2)
    again.step(4, {1: "drifting"})
    assert again.safe == key(2) and again.findings() == []
    again.step(8, {1: "drifted"})
    assert again.safe == key(8) and again.findings() == []


@pytest.mark.parametrize("step", [8, 9], ids=["at that step", "that step is missed"])
def test_a_second_fault_during_the_repeat_is_found(step: int) -> None:
    again = after_a_difference_at_step_8()
    again.step(2)
    again.step(4, {1: "flipped"})
    again.step(step, {0: "a", 1: "b"})
    assert again.safe == key(2) and [each.trusted for each in again.findings()] == [key(2)]


def test_another_rank_that_differs_during_the_repeat_is_found_at_once() -> None:
    again = after_a_difference_at_step_8(ranks=3)
    again.step(4, {2: "flipped"})
    assert [each.key for each in again.findings()] == [key(4)]


def test_a_training_that_is_not_reproducible_is_recognized_in_the_third_attempt() -> None:
    second = after_a_difference_at_step_8()
    second.step(4, {1: "drifting"})
    second.step(8, {0: "a", 1: "b"})
    third = Group(2, base=SnapshotKey(1, 0), before=second.certifier)
    third.step(3, {1: "drifting"})
    third.step(8, {0: "c", 1: "d"})
    assert third.safe == key(8) and third.findings() == []


def test_repeated_steps_show_who_was_wrong() -> None:
    group = Group(2, base=SnapshotKey(1, 0), tied_mismatch=(SnapshotKey(2, 0), {0: "d2", 1: "flipped"}))
    group.step(2)
    (finding,) = group.findings()
    assert finding.check == "again" and finding.ranks == (1,) and finding.groups == ((0,), (1,))
    assert finding.then == 0


def test_if_neither_digest_comes_again_no_rank_is_accused() -> None:
    group = Group(2, base=SnapshotKey(1, 0), tied_mismatch=(SnapshotKey(2, 0), {0: "x", 1: "y"}))
    group.step(2)
    assert group.findings() == []


def test_a_majority_decides_at_once() -> None:
    group = Group(3)
    group.step(1)
    group.step(2, {1: "flipped"})
    assert Group(base=SnapshotKey(1, 0), before=group.certifier).certifier.history.tied_mismatch is None


def test_without_holding_back_a_key_that_differs_is_safe_but_not_verified() -> None:
    group = Group(3, rejects_mismatches=False)
    group.step(1)
    group.step(2, {1: "flipped"})
    assert group.safe == key(2) and len(group.findings()) == 1 and group.coordinator.verdict().verified == ()


@pytest.mark.parametrize("ranks", [2, 3])
def test_a_rank_that_is_not_finite_while_its_replicas_are_is_wrong(ranks: int) -> None:
    """The rank has no snapshot, so the key is never whole in its vault."""
    group = Group(ranks)
    group.step(1)
    for rank in range(ranks):
        said = StateDigest(layout="l", digest=NOT_FINITE if rank == 1 else "d2", finite=rank != 1)
        group.reports(rank, *[key(2)] * (rank != 1), settled_step=1, prints={key(2): {rank: said}})
    (finding,) = group.findings()
    assert finding.check == "state" and finding.ranks == (1,) and finding.trusted == key(1)


def test_a_replica_that_has_accepted_a_mask_is_no_witness_against_one_that_has_not_yet() -> None:
    group = Group(2)
    group.step(1)
    masked = StateDigest(layout="l", digest="d2", changes=ProgramChanges(holds_nonfinite=True))
    group.reports(0, key(2), settled_step=1, prints={key(2): {0: masked}})
    group.reports(1, settled_step=1, prints={key(2): {1: StateDigest(layout="l", digest=NOT_FINITE, finite=False)}})
    assert group.findings() == []


def test_if_no_rank_is_finite_the_program_causes_it() -> None:
    group = Group(2)
    group.step(1)
    for rank in range(2):
        group.reports(
            rank, settled_step=1, prints={key(2): {rank: StateDigest(layout="l", digest=NOT_FINITE, finite=False)}}
        )
    assert group.findings() == []


# -- replay -----------------------------------------------------------------------------------------------------------


def rotation(group: Group, first: int) -> None:
    for part in range(PARTS):
        group.replayed(first + part, part)


def test_a_key_is_the_anchor_once_all_parts_have_passed_after_it(group: Group) -> None:
    group.step(1)
    group.replayed(2, 0)
    group.replayed(3, 1)
    assert group.coordinator.verdict().anchor is None and group.coordinator.verdict().kept == (key(2),)
    group.replayed(4, 2)
    assert group.coordinator.verdict().anchor == key(2)
    group.step(5)
    verdict = group.coordinator.verdict()
    assert not verdict.is_reusable(key(2)) and verdict.is_reusable(key(1)) and verdict.is_reusable(key(3))
    rotation(group, 6)
    assert group.coordinator.verdict().anchor == key(4)
    assert group.coordinator.verdict().is_reusable(key(2)) and not group.coordinator.verdict().is_reusable(key(4))


def test_a_wrong_replay_trusts_only_keys_after_which_its_part_passed(group: Group) -> None:
    for first in (1, 4, 7):
        rotation(group, first)
    anchor = group.coordinator.verdict().anchor
    assert anchor is not None
    group.replayed(10, 0, differs={2: "wrong"})
    (finding,) = group.findings()
    assert finding.check == "replay" and finding.groups == ((0, 1), (2,)) and finding.what == "part 0"
    assert finding.trusted is not None and anchor <= finding.trusted <= key(7)


def agreed(*parts: int) -> dict[str, frozenset[int]]:
    return {f"part {part}": frozenset(range(3)) for part in parts}


def test_without_a_certified_key_no_key_is_trusted() -> None:
    group = Group(agreed_ranks=agreed(1))
    group.replayed(1, 0)
    group.replayed(2, 1, differs={0: "wrong"})
    (finding,) = group.findings()
    assert finding.trusted is None
    later = Group(base=SnapshotKey(7, 0), agreed_ranks=agreed(0))
    later.replayed(8, 0, differs={0: "wrong"})
    assert later.findings()[0].trusted is None


def test_a_restored_anchor_is_trusted() -> None:
    group = Group(base=SnapshotKey(7, 0), is_base_certified=True, agreed_ranks=agreed(0))
    group.replayed(8, 0, differs={0: "wrong"})
    assert group.findings()[0].trusted == SnapshotKey(7, 0)


def test_ranks_that_never_agreed_on_a_part_are_not_compared_in_it(group: Group) -> None:
    for step in (1, 2, 3):
        group.replayed(step, 0, differs={0: f"its own {step}"})
    assert group.findings() == [] and group.certifier.replays.anchor is None
    assert [t.uncovered for t in group.told() if t.check == "replay" and t.reason] == [(0,)], "reported once"
    group.replayed(4, 0, differs={0: "its own", 2: "wrong"})
    assert group.findings()[0].groups == ((1,), (2,)), "the other ranks are still compared"


def test_each_shard_of_a_layer_is_compared_with_its_own_replicas() -> None:
    group, odd = Group(4), {1: "odd", 3: "odd"}
    group.replayed(1, 0, differs=odd, state=odd)
    assert [t.reason for t in group.told() if t.reason] == [] and group.findings() == []
    group.replayed(2, 0, differs={1: "odd", 3: "wrong"}, state=odd)
    assert group.findings()[0].groups == ((1,), (3,))


def test_a_flipped_bit_stays_in_its_shard() -> None:
    group, odd = Group(4), {1: "odd", 3: "odd"}
    group.step(1, odd)
    group.step(2, {**odd, 3: "flipped"})
    assert group.findings()[0].groups == ((1,), (3,)) and group.safe == key(1)


def test_if_several_shards_differ_at_once_the_program_causes_it() -> None:
    """Each replica has summed up the norm itself, in another order."""
    group, odd = Group(4), {1: "odd", 3: "odd"}
    group.step(1, odd)
    group.step(2, {1: "odd", 2: "other", 3: "other too"})
    assert group.findings() == [] and group.safe == key(2)
    assert "several shards differ" in group.told()[-1].reason
    group.step(3, {2: "more"})
    assert group.safe == key(3) and group.coordinator.verdict().verified == ()


def test_only_ranks_that_agreed_are_reported_as_covered() -> None:
    group, odd = Group(4), {1: "odd", 3: "odd"}
    group.replayed(1, 0, differs={1: "odd", 3: "its own"}, state=odd)
    (told,) = [t for t in group.told() if t.reason]
    assert (told.ranks, told.uncovered) == ((0, 2), (1, 3))


def test_a_rank_with_other_tensors_is_no_replica_any_more(group: Group) -> None:
    group.replayed(1, 0)
    for rank in range(3):
        said = StateDigest(layout="more" if rank == 0 else "l", digest=f"d{rank == 0}")
        group.reports(rank, key(2), settled_step=2, prints={key(2): {rank: said}}, room=True)
    assert group.safe == key(2) and group.findings() == []
    assert [t.uncovered for t in group.told() if t.reason] == [(0,)]
    group.replayed(3, 0, differs={0: "its own"})
    assert group.findings() == []


def test_if_a_rank_differs_in_the_same_way_on_another_node_the_program_causes_it() -> None:
    first = Group()
    first.step(1)
    first.step(2, {0: "its own"})
    assert first.findings()[0].groups == ((1, 2), (0,))
    group = Group(base=SnapshotKey(1, 0), before=first.certifier)
    group.step(2, {0: "its own"})
    assert group.findings() == [] and group.safe == key(2)
    assert any("same way" in t.reason for t in group.told())


def test_two_ranks_that_never_agreed_are_not_accused() -> None:
    group = Group(2)
    for step in (1, 2, 3):
        group.replayed(step, 0, differs={0: "its own"})
    assert group.findings() == []


def test_if_a_replay_still_differs_on_another_node_the_program_causes_it() -> None:
    known: dict[str, Any] = {"agreed_ranks": agreed(0), "mismatch_nodes": {}, "excluded_parts": set()}
    first = Group(**known)
    first.replayed(1, 0)
    first.replayed(2, 0, differs={1: "later"})
    assert first.findings()[0].groups == ((0, 2), (1,))
    again = Group(base=SnapshotKey(1, 0), **known)
    again.names[1] = "other"
    again.coordinator.members = frozenset(again.names)
    again.certifier.group.members = again.coordinator.members
    again.replayed(2, 0, differs={1: "later"})
    assert again.findings() == [] and known["excluded_parts"] == {"part 0"}
    again.replayed(3, 0, differs={1: "later"})
    assert again.findings() == [], "the part is no longer compared"


def test_if_all_ranks_differ_in_a_part_the_program_causes_it() -> None:
    group = Group(agreed_ranks=agreed(0))
    group.replayed(1, 0, differs={0: "a", 1: "b", 2: "c"})
    assert group.findings() == [] and group.certifier.history.excluded_parts == {"part 0"}


def test_a_replay_with_two_results_is_reported_and_certifies_nothing(group: Group) -> None:
    group.replayed(1, 0)
    group.replayed(2, 1, steady=False)
    group.replayed(3, 2)
    assert [f.check for f in group.findings()] == ["once"] and group.coordinator.verdict().anchor is None
    rotation(group, 4)
    assert group.coordinator.verdict().anchor == key(1)


def test_a_flipped_parameter_is_not_reported_as_wrong_computing(group: Group) -> None:
    group.step(1)
    said = {r: ReplayResult(step=2, part=0, parts=1, what="p", digest="x" if r == 1 else "y") for r in range(3)}
    group.step(2, {1: "flipped"}, replay=said)
    group.step(3, {1: "flipped"}, replay=said)
    assert [f.check for f in group.findings()] == ["state"]


def replay_without_snapshot(group: Group, step: int, parts: Mapping[int, int], changed_rank: int | None = None) -> None:
    """Let each rank in ``parts`` replay its part. ``changed_rank`` has other parameters than its replicas."""
    for rank, part in parts.items():
        values = str(rank == changed_rank)
        result = ReplayResult(step=step, part=part, parts=PARTS, what=f"part {part}|{values}", digest=values)
        group.reports(rank, key(group.newest), replays=((rank, result),), room=True)


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("is_corrupt", [True, False])
def test_a_part_with_unequal_parameters_passes_only_if_the_next_snapshot_agrees(ranks: int, is_corrupt: bool) -> None:
    group = Group(ranks)
    group.step(1)
    for part in range(PARTS):
        replay_without_snapshot(group, 2 + part, dict.fromkeys(range(ranks), part), 1 if part == 2 else None)
    assert group.coordinator.verdict().anchor is None

    group.step(8, {1: "wrong"} if is_corrupt else {})
    assert group.coordinator.verdict().anchor == (None if is_corrupt else key(1))
    assert [finding.check for finding in group.findings()] == (["state"] if is_corrupt else [])


@pytest.mark.parametrize("parts", [{0: 1}, {0: 1, 1: 1}, {0: 1, 1: 1, 2: 2}])
def test_a_part_passes_only_if_all_its_ranks_have_replayed_it(group: Group, parts: dict[int, int]) -> None:
    group.replayed(1, 0)
    replay_without_snapshot(group, 2, parts)
    group.replayed(3, 2)
    assert group.coordinator.verdict().anchor is None
    group.replayed(4, 1)
    assert group.coordinator.verdict().anchor == key(1) and group.findings() == []


def test_ranks_with_different_states_are_not_compared_in_a_replay() -> None:
    group = Group(2)
    group.step(1, {0: "a", 1: "b"})
    group.told()
    said = {r: ReplayResult(step=2, part=0, parts=1, what="p", digest=str(r)) for r in range(2)}
    group.step(2, {0: "a", 1: "b"}, replay=said)
    assert group.findings() == [] and [t.uncovered for t in group.told()] == [(0, 1)]


def test_different_kinds_of_machines_are_not_compared() -> None:
    group = Group(2)
    group.step(1)
    said = {r: ReplayResult(step=2, part=0, parts=1, what=f"machine {r}", digest=str(r)) for r in range(2)}
    group.step(2, replay=said)
    assert group.findings() == [] and group.certifier.replays.anchor is None


def test_a_part_that_no_rank_can_compute_counts_as_passed(group: Group) -> None:
    for first in (1, 4, 7):
        group.replayed(first, 0)
        group.replayed(first + 1, 1)
        said = {r: ReplayResult(step=first + 2, part=2, parts=PARTS, what="", digest="") for r in range(3)}
        group.step(first + 2, replay=said)
    assert group.coordinator.verdict().anchor is not None


def test_a_suspect_part_is_cleared_after_it_passed_twice() -> None:
    group = Group(2, base=SnapshotKey(7, 0), suspect_part="part 1")
    rotation(group, 8)
    assert group.findings() == []
    rotation(group, 11)
    (finding,) = group.findings()
    assert finding.check == "cleared" and finding.key == key(12)
    rotation(group, 14)
    assert group.findings() == []


def test_replays_before_the_suspect_step_do_not_clear_the_part() -> None:
    group = Group(2, base=SnapshotKey(7, 0), suspect_part="part 1", suspect_step=15)
    rotation(group, 8)
    rotation(group, 11)
    rotation(group, 14)
    assert group.findings() == []
    rotation(group, 17)
    assert [f.key for f in group.findings()] == [key(18)]


def test_the_hub_does_not_wait_forever_for_a_missing_replay() -> None:
    group = Group(3)
    group.step(1)
    for step in range(2, 10):
        wrong = "wrong" if step == 3 else "same"
        said = {
            r: ReplayResult(step=step, part=0, parts=1, what="p", digest=wrong if r == 0 else "same") for r in (0, 1)
        }
        group.step(step, replay=said)
    assert [f.groups for f in group.findings()] == [((0,), (1,))]


def test_without_memory_no_older_key_is_kept(group: Group) -> None:
    for first in (1, 4, 7):
        rotation(group, first)
    assert group.coordinator.verdict().kept
    group.step(10, room=False)
    group.step(11, room=False)
    assert group.coordinator.verdict().kept == () and group.coordinator.verdict().anchor is None
    rotation(group, 12)
    assert all(k >= key(11) for k in group.coordinator.verdict().kept)


@pytest.mark.parametrize("ranks", [1, 2, 5])
def test_strangers_do_not_count(ranks: int) -> None:
    group = Group(ranks)
    group.step(1)
    before = group.coordinator.verdict()
    prints = {key(2): {9: StateDigest(layout="l", digest="x")}}
    assert group.coordinator.add_reports(VaultReport(node_id="stranger", ranks=(9,), prints=prints)) == before


def test_a_late_hub_learns_the_replicas_from_the_next_key() -> None:
    """It knows neither which ranks are replicas nor what the generation began from."""
    group = Group(is_replacement=True, agreed_ranks=agreed(1))
    group.coordinator.safe = key(4)  # as the vaults report it
    for step in range(1, 5):  # the vault of rank 0 has lost these replays
        said = ((2, ReplayResult(step=step, part=0, parts=PARTS, what="part 0", digest="same")),)
        for rank in range(3):
            group.reports(rank, settled_step=4, replays=said if rank == 2 else (), room=True)
    assert group.certifier.group.coverage == [], "no rank is reported as not covered"
    group.step(5)
    assert group.certifier.group.coverage == [CheckCoverage(check="state", ranks=(0, 1, 2), uncovered=())]
    group.replayed(6, 1, differs={2: "wrong"})
    (finding,) = group.findings()
    assert finding.trusted is None


# -- generated parameters ---------------------------------------------------------------------------------------------


def divided(group: Group, step: int, turns: list[int], differs: Mapping[int, str] | None = None) -> None:
    """No two ranks hold the same state. ``turns``: the number of parts of each rank, which tells its stage."""
    said = {
        rank: ReplayResult(
            step=step,
            part=step % parts,
            parts=parts,
            what=f"part {step % parts}|stage {parts}",
            digest=(differs or {}).get(rank, "same"),
            share=0.9 / parts,
            is_generated=True,
        )
        for rank, parts in enumerate(turns)
    }
    group.step(step, {rank: f"shard {rank} at {step}" for rank in said}, replay=said)


def test_ranks_with_different_states_are_compared_with_generated_parameters(group: Group) -> None:
    for step in range(1, 6):
        divided(group, step, [2, 2, 2])
    verdict = group.coordinator.verdict()
    assert verdict.anchor is not None and verdict.verified == () and verdict.replayed_share == 0.9
    divided(group, 6, [2, 2, 2], {1: "wrong"})
    (finding,) = group.findings()
    assert finding.groups == ((0, 2), (1,)) and finding.trusted is not None


def test_a_state_is_certified_only_after_the_longest_turn_of_a_pipeline() -> None:
    group, anchors = Group(4), []
    for step in range(1, 7):
        divided(group, step, [2, 2, 5, 5])
        anchors.append(group.coordinator.verdict().anchor)
    assert anchors == [None] * 4 + [key(1)] * 2 and group.coordinator.verdict().replayed_share == 0.9


def test_a_long_stage_finishes_its_first_pass_without_the_short_stage() -> None:
    group = Group(4)
    for step in range(1, 6):
        divided(group, step, [5, 5, 2, 2] if step <= 2 else [5, 5])
    divided(group, 11, [5, 5, 2, 2])
    assert group.coordinator.verdict().anchor == key(1) and group.findings() == []


def test_a_rank_without_an_equal_is_not_covered_and_certifies_nothing(group: Group) -> None:
    for step in range(1, 12):
        divided(group, step, [2, 2, 3])
    assert group.coordinator.verdict().anchor is None and group.coordinator.verdict().replayed_share == 0


def test_ranks_that_compute_with_their_place_are_compared_with_those_of_the_same_place() -> None:
    group, odd = Group(6), dict.fromkeys((1, 3, 5), "odd")
    for step in range(1, 4):
        divided(group, step, [1] * 6, odd)
    assert group.findings() == [] and group.coordinator.verdict().anchor is not None
    divided(group, 4, [1] * 6, {**odd, 3: "wrong"})
    assert group.findings()[0].groups == ((1, 5), (3,))


def test_a_part_of_the_same_name_in_another_stage_clears_no_suspect_part() -> None:
    group = Group(4, suspect_part="part 1", suspect_ranks=frozenset({2, 3}))
    for step in range(1, 6):
        divided(group, step, [2, 2, 5, 5])
    assert group.findings() == []
    divided(group, 6, [2, 2, 5, 5])
    assert [finding.check for finding in group.findings()] == ["cleared"]


def uneven(group: Group, step: int, *, lacking: Collection[int] = (), wrong: Collection[int] = ()) -> None:
    """Two parts in turn. The ranks in ``lacking`` have no room for the first."""
    said = {
        rank: ReplayResult(
            step=step, part=step % 2, parts=2, what=f"part {step % 2}", digest=str(rank in wrong), share=0.5
        )
        for rank in range(len(group.names))
    }
    group.step(step, replay=said | {rank: replace(said[rank], what="") for rank in lacking if step % 2 == 0})


@pytest.mark.parametrize("last", ["part", "another part", ""])
def test_nothing_is_certified_while_a_rank_has_nothing_compared(group: Group, last: str) -> None:
    for step in range(1, 12):
        one = ReplayResult(step=step, part=0, parts=1, what="part", digest="")
        group.step(step, replay={0: one, 1: one, 2: replace(one, what=last)})
    assert (group.coordinator.verdict().anchor is not None) == (last == "part")


def test_no_key_is_trusted_from_the_time_in_which_the_wrong_rank_was_not_compared() -> None:
    group = Group(4)
    for step in range(1, 30):
        uneven(group, step, lacking=[3] if step >= 8 else [])
    assert group.coordinator.verdict().replayed_share == 0.5
    uneven(group, 30, wrong=[3])
    (finding,) = group.findings()
    assert finding.groups == ((0, 1, 2), (3,)) and finding.trusted is None


def generated(certifier: Certifier, step: int, part: int, wrong: Collection[int] = (), share: float = 1.0) -> None:
    """Four nodes of two ranks. Only step 0 is safe."""
    for node in range(4):
        ranks = 2 * node, 2 * node + 1
        one = ReplayResult(
            step=step, part=part, parts=24, what=f"part {part}", digest="", share=share, is_generated=True
        )
        said = [(rank, replace(one, digest=str(rank in wrong))) for rank in ranks]
        certifier.add_report(f"n{node}", ranks=ranks, can_keep_anchors=True, digests={}, replays=said)
        certifier.advance(key(0))


@pytest.fixture
def of_four_nodes() -> Certifier:
    return Certifier(members=frozenset(f"n{node}" for node in range(4)), origin=1)


def test_the_ranks_of_a_node_do_not_vouch_for_each_other(of_four_nodes: Certifier) -> None:
    for step in (1, 2):
        generated(of_four_nodes, step, 0, wrong=(6, 7))
    assert of_four_nodes.replays.replayed_share == 0 and of_four_nodes.group.findings == []
    assert [each.uncovered for each in of_four_nodes.group.coverage if each.reason] == [(6, 7)]


def test_a_long_first_turn_is_compared_before_the_next_capture(of_four_nodes: Certifier) -> None:
    for part in range(24):
        generated(of_four_nodes, 1 + part, part)
    generated(of_four_nodes, 25, 0, wrong=(5,))
    assert [finding.groups[1] for finding in of_four_nodes.group.findings] == [(5,)]


def test_nearly_all_is_not_rounded_to_all(of_four_nodes: Certifier) -> None:
    generated(of_four_nodes, 1, 0, share=0.99997)
    assert of_four_nodes.replays.replayed_share == 0.9999


def test_a_node_that_reports_its_first_turn_late_is_compared(of_four_nodes: Certifier) -> None:
    for node in range(4):
        one = ReplayResult(step=0, part=0, parts=8, what="", digest="same", share=1 / 8, is_generated=True)
        said = [(node, replace(one, step=1 + part, part=part, what=f"part {part}")) for part in range(8)]
        of_four_nodes.add_report(f"n{node}", ranks=[node], can_keep_anchors=True, digests={}, replays=said)
        of_four_nodes.advance(key(0))
    assert of_four_nodes.replays.replayed_share == 1


@pytest.mark.parametrize(
    ("replay_step", "deviation", "expected_step"),
    [
        pytest.param(8, {"what": "part 1|other parameters"}, 1, id="held for the state check"),
        pytest.param(9, {"what": "part 1|other parameters"}, 1, id="incomparable and reported with the state"),
        pytest.param(9, {"digest": "wrong"}, 1, id="wrong and reported with the state"),
        pytest.param(6, {"what": "part 1|other shapes"}, 7, id="resolved by a later snapshot"),
        pytest.param(8, {}, 7, id="compared and equal"),
        pytest.param(9, {}, 7, id="equal and reported with the state"),
    ],
)
def test_a_state_mismatch_returns_to_the_anchor_only_if_replays_disagree(
    group: Group, replay_step: int, deviation: dict[str, Any], expected_step: int
) -> None:
    for part in range(PARTS):
        group.replayed(1 + part, part)
    assert group.coordinator.verdict().anchor == key(1)
    same = ReplayResult(step=replay_step, part=1, parts=PARTS, what="part 1", digest="same")
    results = {0: same, 1: replace(same, **deviation), 2: same}

    for step in (6, 7, 8):
        if step == 7:
            group.step(step)
        elif step == replay_step:
            for rank, result in results.items():
                group.reports(rank, replays=((rank, result),), room=True)
    group.step(9, {1: "flipped"}, replay=results if replay_step == 9 else None)

    assert [(finding.check, finding.trusted) for finding in group.findings()] == [("state", key(expected_step))]
