"""Decide which replicas take part in the collectives, and what happens to a collective that a death has interrupted.

The README of the package has the words and the rule. Each process group of the program counts its units, and all
replicas count alike. No replica can finish a unit that a living one has not begun, so two differ by at most one.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import astuple, dataclass, fields, replace
from enum import IntEnum

import msgspec

from lmres.rendezvous.protocol.records import Epoch, EpochMember

UNREACHABLE_TIMEOUT_S = 45.0
"""How long a newcomer waits for a member out of its reach. If its own network fails, the others remove it first."""
STOPPED_MEMBER_TIMEOUT_S = 1800.0
"""How long replicas without the newest state wait for the stopped process that has it."""
MAX_GROUPS = 64
"""The most process groups that a program may have."""
ANY_SLOT = -1
"""A replica that joins with this slot gets the lowest free one."""

# -- the next epoch ----------------------------------------------------------------------------------------------------


def add_member(epoch: Epoch | None, new_member: EpochMember) -> Epoch:
    """Return the epoch in which the newcomer takes part. It replaces an earlier incarnation in its slot. With slot -1
    it gets the lowest free one."""
    epoch = epoch or Epoch(number=0, members=())
    finished = tuple(slot for slot in epoch.finished if slot != new_member.slot)  # the last one there has failed
    if new_member.slot < 0:
        free_slot = next(slot for slot in range(len(epoch.members) + 1) if slot not in epoch.slots)
        new_member = replace(new_member, slot=free_slot)
    other_members = [member for member in epoch.members if member.slot != new_member.slot]
    members = tuple(sorted((*other_members, new_member), key=lambda member: member.slot))
    return Epoch(number=epoch.number + 1, members=members, finished=finished)


def remove_member(epoch: Epoch, incarnation: str, *, has_finished: bool) -> Epoch | None:
    """Return the epoch without a replica, None if it is not a member. ``has_finished``: it has completed the
    training."""
    index = epoch.index(incarnation)
    if index is None:
        return None
    if has_finished:
        finished = (*epoch.finished, epoch.slots[index])
    else:
        finished = epoch.finished
    remaining = tuple(member for member in epoch.members if member.life != incarnation)
    return replace(epoch, number=epoch.number + 1, members=remaining, finished=finished)


def leaving_members(epoch: Epoch, participants: Sequence[int]) -> tuple[int, ...]:
    """Return which of the ``present`` members, which have the training state, leave now. One of them must stay, until
    another one has the state. Members are given by their index."""
    leaving = tuple(i for i in participants if epoch.members[i].leaves)
    if len(leaving) < len(participants):
        return leaving
    return leaving[1:]


def is_outdated(stored: Epoch, known: Epoch) -> bool:
    """Return whether the store has an older epoch than the newest known one: others have written there, and a member
    that did not know the newest has restored what it knew. A later run with the same id has other members."""
    is_same_run = any(known.index(member.life) is not None for member in stored.members)
    is_older = stored.number < known.number or (stored.number == known.number and stored != known)
    return is_same_run and is_older


def renew_epoch(epoch: Epoch, number: int) -> Epoch | None:
    """Return a new epoch with the same members, None if ``number`` is not the newest one."""
    if epoch.number == number:
        return replace(epoch, number=number + 1)
    return None


def has_lost_member(previous: Epoch, current: Epoch) -> bool:
    """Return whether a member has left. Collectives that wait for it must be ended."""
    return any(current.index(member.life) is None for member in previous.members)


def joining_members(epoch: Epoch, previous: Epoch) -> tuple[EpochMember, ...]:
    """Return the members that were not there before, beginning with another one in each epoch."""
    new_members = [member for member in epoch.members if previous.index(member.life) is None]
    rotation = epoch.number % max(1, len(new_members))
    return (*new_members[rotation:], *new_members[:rotation])


def ring_successor(epoch: Epoch, incarnation: str) -> EpochMember | None:
    """Return the member that this one watches: the next in the ring."""
    index = epoch.index(incarnation)
    if index is not None and len(epoch.members) > 1:
        return epoch.members[(index + 1) % len(epoch.members)]
    return None


def eviction_timeout_s(*, has_state: bool, is_reachable: bool, has_other_donor: bool) -> float:
    """Return how long a member may be silent before one that does not train removes it, if that is longer than usual.

    ``has_state``: the silent one has trained. ``is_reached``: its host takes connections, so its process is stopped.
    ``has_equal``: another member that has trained answers."""
    if not is_reachable:
        return UNREACHABLE_TIMEOUT_S
    if has_state and not has_other_donor:
        return STOPPED_MEMBER_TIMEOUT_S
    return 0.0


def members_by_slot(slots: Sequence[int], num_slots: int) -> tuple[int, ...]:
    """Return for each of ``size`` slots the index of the member that plays it: its own member, or the next living
    one."""

    def next_live_member(slot: int) -> int:
        return min(range(len(slots)), key=lambda i: (slots[i] - slot) % num_slots)

    return tuple(map(next_live_member, range(num_slots)))


# -- a meeting ---------------------------------------------------------------------------------------------------------


class StateLost(RuntimeError):
    """All replicas that had the training state are gone."""


class HeldState(IntEnum):
    """Which training state a member brings to a meeting. The highest one wins.

    Attributes:
        SKIPPING: That of an earlier step. Its program has given up this step, so the others go on without it.
        AWAY: None. Its program seeks its loop now, so the others go on without it.
        NOTHING: None, and it asks for one.
        INITIAL: What its program has at the start, or has loaded from a file.
        ALIKE: As INITIAL, and all members begin with equal states.
        STORED: Its vault has the state of an earlier step.
        TRAINED: That of the training.
    """

    SKIPPING = -2
    SEEKING = -1
    NOTHING = 0
    INITIAL = 1
    IDENTICAL = 2
    STORED = 3
    TRAINED = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberProgress:
    """What a member reports to the others when they meet in a new epoch.

    Attributes:
        holds: The state that it has.
        can_give: Its state is that of a boundary between two steps, so a newcomer can start from it.
        step: The step of that state.
        finished: The number of finished units, for each process group of the program.
        is_in_loop: It is a newcomer whose program has run its set-up alone.
        is_far: It is a newcomer that asks only for the program's variables.
        compares_every: The interval of the search for corruption. A newcomer takes that of its sender.
        patience_ms: The time that it wants the sender to get (``donor_timeout_s``).
        batches: The batches that the run has trained (``Participation``). A newcomer counts on from its sender's.
        missed: The batches that missing replicas have not trained.
    """

    held_state: HeldState
    can_donate: bool
    step: int
    is_in_loop: bool = False
    variables_only: bool = False
    compare_interval: int = 1
    donor_timeout_ms: int = 0
    batches: int = 0
    missed_batches: int = 0
    finished_units: tuple[int, ...]

    def to_row(self) -> list[int]:
        """Return the fields as numbers. The rows of all members have the same length."""
        *scalars, finished = astuple(self)
        padding = [0] * (MAX_GROUPS - len(finished))
        return [*scalars, *finished, *padding]

    @staticmethod
    def from_row(row: Sequence[int]) -> MemberProgress:
        """Return the progress for which ``to_row`` has returned this."""
        names = (field.name for field in fields(MemberProgress))
        scalars = row[:-MAX_GROUPS]
        finished = row[-MAX_GROUPS:]
        values = dict(zip(names, (*scalars, finished), strict=True))
        return msgspec.convert(values, MemberProgress, strict=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultTransfer:
    """The newest result of process group ``group`` goes from one member to others. Members are given by their index."""

    group: int
    sender: int
    receivers: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ReconciliationPlan:
    """What the members of an epoch do before they continue. Members are given by their index.

    Attributes:
        hand_overs: The results that some members lack.
        present: The members that take part from now on.
        sender: The member that serves the newcomers. Without one, they must wait for the next epoch.
        receivers: The newcomers that get the state.
        far: The newcomers that get only the variables.
    """

    result_transfers: tuple[ResultTransfer, ...]
    participants: tuple[int, ...]
    donor: int | None = None
    receivers: tuple[int, ...] = ()
    variable_receivers: tuple[int, ...] = ()


def has_mixed_phases(progress: Sequence[MemberProgress]) -> bool:
    """Return whether some members are in the program's loop already, and the others wait to begin the program together.

    That happens if all training state is lost while a new replica runs its set-up. Those in the loop must begin again,
    because the others' set-up needs them."""
    in_loop_flags = {member.is_in_loop for member in progress}
    return len(in_loop_flags) > 1 and all(member.held_state is not HeldState.TRAINED for member in progress)


def joiner_is_ahead(progress: Sequence[MemberProgress]) -> bool:
    """Return whether a ``Manager`` has come with a later step than the members that train. Those began without it.

    The stored state of an unchanged program does not count: the others may have gone back on purpose."""
    trained_steps = [member.step for member in progress if member.held_state is HeldState.TRAINED]
    joining_steps = (
        member.step for member in progress if member.held_state in (HeldState.INITIAL, HeldState.IDENTICAL)
    )
    return bool(trained_steps) and max(joining_steps, default=0) > max(trained_steps)


def has_alternative_donor(holders: Collection[str], newest: Epoch) -> bool:
    """Return whether a member may give up a hand-over. ``holders``: the other incarnations with the state."""
    return any(member.life in holders for member in newest.members)


def donor_timeout_s(progress: Sequence[MemberProgress], min_timeout_s: float) -> float:
    """Return how long the sender's program may take to return its state, before another member takes its place.

    A state may be slow on all replicas. So a newcomer asks for twice the time after each try, and a member for twice
    the time of the last state that it has handed over."""
    return min(STOPPED_MEMBER_TIMEOUT_S, max(min_timeout_s, *(member.donor_timeout_ms / 1000 for member in progress)))


def plan_reconciliation(progress: Sequence[MemberProgress]) -> ReconciliationPlan:
    """Return what the members do. All compute the same from the same progress.

    Raises StateLost, and ValueError if the programs of the members have not called the same collectives.
    """
    best_state = max(member.held_state for member in progress)
    if best_state is not HeldState.TRAINED:
        skipping_step = max((member.step for member in progress if member.held_state is HeldState.SKIPPING), default=-1)
        if all(member.step < skipping_step for member in progress if member.held_state > HeldState.SEEKING):
            return ReconciliationPlan(
                result_transfers=(), participants=()
            )  # all wait for the member that has the newest state
    if best_state is HeldState.IDENTICAL:
        most_advanced = max(progress, key=lambda member: (member.step, member.held_state))
        if most_advanced.held_state is HeldState.INITIAL:
            best_state = HeldState.INITIAL  # it has trained, or loaded a later checkpoint
    if best_state is HeldState.NOTHING:
        raise StateLost(
            "no replica is left that has the training state; the program must restart, from its own checkpoint if"
            " it has one"
        )

    up_to_date = [i for i, member in enumerate(progress) if member.held_state is best_state]
    if best_state is not HeldState.TRAINED:
        newest_step = max(progress[i].step for i in up_to_date)
        up_to_date = [i for i in up_to_date if progress[i].step == newest_step]
    if best_state is HeldState.INITIAL:
        up_to_date = up_to_date[:1]

    finished_units = {i: progress[i].finished_units for i in up_to_date}
    transfers = _plan_result_transfers(finished_units)
    max_finished = tuple(max(counts) for counts in zip(*finished_units.values(), strict=True))
    donors = [i for i in up_to_date if progress[i].can_donate and progress[i].finished_units == max_finished]
    receivers = [
        i for i, member in enumerate(progress) if i not in up_to_date and member.held_state > HeldState.SEEKING
    ]
    if not receivers or not donors:
        return ReconciliationPlan(result_transfers=transfers, participants=tuple(up_to_date))

    donor = donors[0]
    variable_receivers: tuple[int, ...] = ()
    if progress[donor].held_state is HeldState.TRAINED:
        variable_receivers = tuple(i for i in receivers if progress[i].variables_only)
    state_receivers = tuple(i for i in receivers if i not in variable_receivers)
    return ReconciliationPlan(
        result_transfers=transfers,
        participants=tuple(sorted((*up_to_date, *state_receivers))),
        donor=donor,
        receivers=state_receivers,
        variable_receivers=variable_receivers,
    )


def _plan_result_transfers(finished: Mapping[int, tuple[int, ...]]) -> tuple[ResultTransfer, ...]:
    """Return which results must be handed on before interrupted units are done again."""
    transfers = []
    for group, counts in enumerate(zip(*finished.values(), strict=True)):
        max_count = max(counts)
        behind = tuple(i for i, member_counts in finished.items() if member_counts[group] < max_count)
        if min(counts) < max_count - 1:
            raise ValueError(
                f"process group {group}: the replicas completed {counts} collectives, but may differ by one only; "
                "check that all replicas call the same collectives"
            )
        if behind:
            sender = next(i for i, member_counts in finished.items() if member_counts[group] == max_count)
            transfers.append(ResultTransfer(group=group, sender=sender, receivers=behind))
    return tuple(transfers)
