from __future__ import annotations

from dataclasses import replace

import pytest

from lmres.errors import RecordError
from lmres.quorum.epoch import (
    NO_TIMELINE,
    HeldState,
    MemberProgress,
    ReconciliationPlan,
    ResultTransfer,
    StateLost,
    add_member,
    continued_timeline_id,
    has_lost_member,
    is_outdated,
    joining_members,
    leaving_members,
    members_by_slot,
    plan_reconciliation,
    remove_member,
    renew_epoch,
    ring_successor,
)
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import Epoch, EpochMember


def replica(slot: int, life: str = "") -> EpochMember:
    return EpochMember(slot=slot, life=life or f"life {slot}", pulses=(f"127.0.0.1 {slot + 1}",))


def epoch(*slots: int, number: int = 1) -> Epoch:
    return Epoch(number=number, members=tuple(replica(slot) for slot in slots))


def progress_of(*finished: int, holds: HeldState = HeldState.TRAINED, can_give: bool = False) -> MemberProgress:
    return MemberProgress(held_state=holds, can_donate=can_give, step=7, finished_units=finished)


# -- the next epoch ----------------------------------------------------------------------------------------------------


def test_the_first_replica_founds_epoch_1() -> None:
    assert add_member(None, replica(2)) == epoch(2)


def test_a_new_incarnation_replaces_the_old_one_in_its_slot() -> None:
    new = add_member(epoch(0, 1, 2), replica(1, "new"))
    assert new.slots == (0, 1, 2)
    assert new.members[1].life == "new"
    assert has_lost_member(epoch(0, 1, 2), new)


def test_a_replica_without_a_slot_gets_the_lowest_free_one() -> None:
    assert add_member(epoch(0, 2), replica(-1)).slots == (0, 1, 2)
    assert add_member(epoch(0, 1), replica(-1)).slots == (0, 1, 2)


def test_a_member_that_has_finished_makes_every_later_epoch_the_last() -> None:
    left = remove_member(epoch(0, 1), "life 0", has_finished=True)
    assert left is not None
    assert left.is_training_finished
    assert add_member(left, replica(2)).is_training_finished
    assert add_member(left, replica(-1, "late")).is_training_finished


def test_a_replica_that_runs_again_has_not_finished() -> None:
    left = remove_member(epoch(0), "life 0", has_finished=True)
    assert left is not None
    assert not add_member(left, replica(0, "again")).is_training_finished


def test_a_replica_is_removed_once() -> None:
    left = remove_member(epoch(0, 1), "life 0", has_finished=False)
    assert left == epoch(1, number=2)
    assert remove_member(left, "life 0", has_finished=False) is None


def test_an_epoch_is_renewed_only_if_it_is_the_newest() -> None:
    assert renew_epoch(epoch(0, number=4), 4) == epoch(0, number=5)
    assert renew_epoch(epoch(0, number=4), 3) is None


def test_the_last_replica_with_the_state_does_not_leave() -> None:
    members = tuple(replace(replica(slot), leaves=slot != 1) for slot in range(3))
    three = Epoch(number=1, members=members)
    assert leaving_members(three, (0, 1, 2)) == (0, 2)
    assert leaving_members(three, (0, 2)) == (2,), "the newcomer in slot 1 has no state yet"
    assert leaving_members(three, (1,)) == ()


def test_an_older_epoch_of_the_same_run_is_outdated() -> None:
    known = epoch(0, 1, 2, number=5)
    assert is_outdated(epoch(0, 1, number=5), known) and is_outdated(epoch(0, 1, number=4), known)
    assert not is_outdated(known, known) and not is_outdated(epoch(0, 1, number=6), known)
    next_run = Epoch(number=1, members=(replica(0, "of the next run"),))
    assert not is_outdated(next_run, known)


def test_each_member_watches_the_next_one() -> None:
    three = epoch(0, 1, 4)
    assert [ring_successor(three, f"life {slot}") for slot in (0, 1, 4)] == [replica(1), replica(4), replica(0)]
    assert ring_successor(epoch(3), "life 3") is None


def test_each_joining_replica_is_the_first_in_some_epoch() -> None:
    """If one of them can not connect, the others are not removed with it for ever."""
    before = epoch(1)
    assert joining_members(epoch(0, 1, 2, number=4), before) == (replica(0), replica(2))
    assert joining_members(epoch(0, 1, 2, number=5), before) == (replica(2), replica(0))
    assert joining_members(before, before) == ()


def test_a_missing_slot_is_played_by_the_next_living_one() -> None:
    assert members_by_slot((0, 2), 4) == (0, 1, 1, 0)


def test_a_damaged_slot_is_refused() -> None:
    text = encode(epoch(3)).replace('"slot":3', '"slot":4000000000')
    with pytest.raises(RecordError, match="found 4000000000"):
        decode(Epoch, text)


def test_members_must_be_in_order() -> None:
    with pytest.raises(ValueError, match=r"ascending slots"):
        epoch(1, 0)


# -- a reconfiguration -------------------------------------------------------------------------------------------------


def test_who_has_a_result_hands_it_on() -> None:
    agreed = plan_reconciliation([progress_of(4, 9), progress_of(5, 9), progress_of(4, 9)])
    assert agreed == ReconciliationPlan(
        result_transfers=(ResultTransfer(group=0, sender=1, receivers=(0, 2)),), participants=(0, 1, 2)
    )


def test_programs_that_differ_are_refused() -> None:
    with pytest.raises(ValueError, match=r"group 0.*completed"):
        plan_reconciliation([progress_of(4), progress_of(6)])


def test_a_joining_replica_gets_the_state_of_a_member_that_can_give_it() -> None:
    newcomer = progress_of(0, holds=HeldState.NOTHING)
    agreed = plan_reconciliation([newcomer, progress_of(5), progress_of(5, can_give=True)])
    assert (agreed.participants, agreed.donor, agreed.receivers) == ((0, 1, 2), 2, (0,))


def test_a_joining_replica_waits_while_no_member_can_give_its_state() -> None:
    agreed = plan_reconciliation([progress_of(5), progress_of(0, holds=HeldState.INITIAL), progress_of(5)])
    assert (agreed.participants, agreed.donor, agreed.receivers) == ((0, 2), None, ())


def test_a_joining_replica_that_is_away_gets_nothing_now() -> None:
    away = MemberProgress(held_state=HeldState.SEEKING, can_donate=True, step=3, finished_units=(0,), is_in_loop=True)
    agreed = plan_reconciliation([progress_of(5, can_give=True), away, progress_of(0, holds=HeldState.NOTHING)])
    assert (agreed.participants, agreed.donor, agreed.receivers, agreed.variable_receivers) == ((0, 2), 0, (2,), ())


def test_a_joining_replica_does_not_begin_anew_while_a_member_that_skips_a_step_has_the_state() -> None:
    skipping = MemberProgress(held_state=HeldState.SKIPPING, can_donate=True, step=8, finished_units=(9,))
    assert plan_reconciliation([skipping, progress_of(0, holds=HeldState.INITIAL)]).participants == ()
    assert plan_reconciliation([skipping, progress_of(9)]).participants == (1,)
    back = replace(skipping, held_state=HeldState.INITIAL)
    assert plan_reconciliation([progress_of(0, holds=HeldState.IDENTICAL, can_give=True), back]).donor == 1


def test_a_joining_replica_far_behind_gets_only_the_variables_and_does_not_take_part() -> None:
    near = progress_of(0, holds=HeldState.NOTHING)
    agreed = plan_reconciliation([progress_of(7, can_give=True), replace(near, variables_only=True), near])
    assert agreed == ReconciliationPlan(
        result_transfers=(), participants=(0, 2), donor=0, receivers=(2,), variable_receivers=(1,)
    )


def test_a_member_without_the_newest_result_does_not_give_its_state() -> None:
    agreed = plan_reconciliation(
        [progress_of(4, can_give=True), progress_of(5), progress_of(0, holds=HeldState.NOTHING)]
    )
    assert agreed == ReconciliationPlan(
        result_transfers=(ResultTransfer(group=0, sender=1, receivers=(0,)),), participants=(0, 1)
    )


def test_all_begin_with_the_state_of_the_first() -> None:
    first = progress_of(3, holds=HeldState.INITIAL, can_give=True)
    assert plan_reconciliation([first, first, first]) == ReconciliationPlan(
        result_transfers=(), participants=(0, 1, 2), donor=0, receivers=(1, 2)
    )


def test_replicas_that_begin_alike_may_have_loaded_different_checkpoints() -> None:
    first, newest = (
        MemberProgress(held_state=HeldState.IDENTICAL, can_donate=True, step=step, finished_units=(0,))
        for step in (20, 30)
    )
    assert plan_reconciliation([first, newest, first]) == ReconciliationPlan(
        result_transfers=(), participants=(0, 1, 2), donor=1, receivers=(0, 2)
    )


def state_of(holds: HeldState, step: int, timeline_id: int) -> MemberProgress:
    return MemberProgress(held_state=holds, can_donate=True, step=step, timeline_id=timeline_id, finished_units=())


@pytest.mark.parametrize("holds", [HeldState.STORED, HeldState.IDENTICAL])
@pytest.mark.parametrize(
    ("snapshots", "donor", "receivers"),
    [
        pytest.param([(30, 5), (30, 5), (30, 5)], None, (), id="one timeline"),
        pytest.param([(30, NO_TIMELINE)] * 3, None, (), id="no ids"),
        pytest.param([(30, 5), (30, 8), (30, 8)], 1, (0,), id="two timelines"),
        pytest.param([(30, NO_TIMELINE), (30, NO_TIMELINE), (30, 8)], 2, (0, 1), id="a timeline after an upgrade"),
        pytest.param([(20, 8), (30, 5), (20, 8)], 1, (0, 2), id="a later step of an earlier timeline"),
    ],
)
def test_only_the_newest_snapshots_of_one_timeline_are_up_to_date(
    holds: HeldState, snapshots: list[tuple[int, int]], donor: int | None, receivers: tuple[int, ...]
) -> None:
    assert plan_reconciliation([state_of(holds, *snapshot) for snapshot in snapshots]) == ReconciliationPlan(
        result_transfers=(), participants=(0, 1, 2), donor=donor, receivers=receivers
    )


def test_a_timeline_continues_only_while_a_member_has_the_live_state() -> None:
    stored = state_of(HeldState.STORED, 30, 8)
    assert continued_timeline_id(epoch(0, 1), [stored, state_of(HeldState.TRAINED, 20, 5)]) == 5

    first = continued_timeline_id(epoch(0, 1, number=2), [stored, stored])
    later = continued_timeline_id(epoch(0, 1, number=2**23 - 1), [stored, stored])
    next_job = Epoch(number=2, members=(replica(0, "next 0"), replica(1, "next 1")))
    assert NO_TIMELINE < first < later < 2**63
    assert continued_timeline_id(next_job, [stored, stored]) not in (first, stored.timeline_id)


def test_a_lost_state_is_an_error() -> None:
    with pytest.raises(StateLost):
        plan_reconciliation([progress_of(0, holds=HeldState.NOTHING)])


def test_a_replica_that_is_far_gets_only_the_variables() -> None:
    trained = MemberProgress(held_state=HeldState.TRAINED, can_donate=True, step=20, finished_units=(7,))
    newcomer = MemberProgress(
        held_state=HeldState.NOTHING,
        can_donate=True,
        step=20,
        finished_units=(0,),
        is_in_loop=True,
        variables_only=True,
    )
    agreed = plan_reconciliation([trained, newcomer])
    assert (agreed.donor, agreed.variable_receivers, agreed.receivers, agreed.participants) == (0, (1,), (), (0,))
