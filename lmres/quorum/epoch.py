"""Pure functions that compute the next membership epoch, and plan the reconciliation of its members.

Each of the program's process groups counts its finished collective units, in the same way on all replicas. No replica
can finish a unit that another live replica has not started, so the counts differ by at most one. The package's README
describes the protocol and its invariant.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import astuple, dataclass, fields, replace
from enum import IntEnum

import msgspec

from lmres.rendezvous.protocol.records import Epoch, EpochMember

UNREACHABLE_TIMEOUT_S = 45.0
"""How long a joining replica waits before it evicts an unreachable member.

If the fault is in the joining replica's own network, the other members evict that replica first.
"""
STOPPED_MEMBER_TIMEOUT_S = 1800.0
"""How long replicas wait for a stopped process that is the only holder of the newest state."""
MAX_GROUPS = 64
"""The maximum number of process groups in a program."""
ANY_SLOT = -1
"""A replica that joins with this slot gets the lowest free one."""
NO_TIMELINE = 0
"""The timeline id of a state that is not from a snapshot, or whose timeline is unknown."""

# -- the next epoch ----------------------------------------------------------------------------------------------------


def add_member(epoch: Epoch | None, new_member: EpochMember) -> Epoch:
    """Return the next epoch, with ``new_member`` added.

    The member replaces any earlier incarnation in its slot. With ``ANY_SLOT``, it gets the lowest free slot.
    """
    epoch = epoch or Epoch(number=0, members=())
    # If the slot is marked as finished, its previous incarnation has failed after all.
    finished = tuple(slot for slot in epoch.finished if slot != new_member.slot)
    if new_member.slot < 0:
        free_slot = next(slot for slot in range(len(epoch.members) + 1) if slot not in epoch.slots)
        new_member = replace(new_member, slot=free_slot)
    other_members = [member for member in epoch.members if member.slot != new_member.slot]
    members = tuple(sorted((*other_members, new_member), key=lambda member: member.slot))
    return replace(epoch, number=epoch.number + 1, members=members, finished=finished)


def remove_member(epoch: Epoch, incarnation: str, *, has_finished: bool) -> Epoch | None:
    """Return the next epoch without a replica, or None if the replica is not a member.

    Args:
        epoch: The current epoch.
        incarnation: The incarnation of the replica to remove.
        has_finished: Whether to record that the replica's slot has completed the training.
    """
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
    """Return the member indices of the participants that have asked to leave and may do so now.

    If all participants want to leave, the first must stay until another member has the training state.
    """
    leaving = tuple(i for i in participants if epoch.members[i].leaves)
    if len(leaving) < len(participants):
        return leaving
    return leaving[1:]


def is_outdated(stored: Epoch, known: Epoch) -> bool:
    """Return whether the epoch in the store is stale compared with the newest epoch that this process knows.

    This happens if another client overwrote the key, and a member that had not seen the newest epoch restored an older
    one. An epoch that shares no member with ``known`` is not stale: it belongs to a later run with the same id.
    """
    is_same_run = any(known.index(member.life) is not None for member in stored.members)
    is_older = stored.number < known.number or (stored.number == known.number and stored != known)
    return is_same_run and is_older


def renew_epoch(epoch: Epoch, number: int) -> Epoch | None:
    """Return the next epoch with unchanged members, or None if the current epoch is not epoch ``number``."""
    if epoch.number == number:
        return replace(epoch, number=number + 1)
    return None


def has_lost_member(previous: Epoch, current: Epoch) -> bool:
    """Return whether a member has left since ``previous``. Collectives that wait for it must be aborted."""
    return any(current.index(member.life) is None for member in previous.members)


def joining_members(epoch: Epoch, previous: Epoch) -> tuple[EpochMember, ...]:
    """Return the members that joined since ``previous``, rotated so that the first one varies with the epoch."""
    new_members = [member for member in epoch.members if previous.index(member.life) is None]
    rotation = epoch.number % max(1, len(new_members))
    return (*new_members[rotation:], *new_members[:rotation])


def entry_step(earliest: int, sync_every: int, *, has_variables_request: bool) -> int:
    """Return the step after which the training members enter an epoch that has lost no member.

    With local steps, a replica can join or leave only at a synchronization. A joining replica first requests the
    program's variables several times, though. Those requests are served at any step, or each would cost a whole period.

    Args:
        earliest: The first step that no member has reached yet.
        sync_every: The number of steps between two synchronizations.
        has_variables_request: Whether a joining replica is waiting for the program's variables.
    """
    if has_variables_request:
        return earliest
    return earliest + -earliest % sync_every


def ring_successor(epoch: Epoch, incarnation: str) -> EpochMember | None:
    """Return the member whose heartbeat ``incarnation`` monitors, or None if it is alone or not a member."""
    index = epoch.index(incarnation)
    if index is not None and len(epoch.members) > 1:
        return epoch.members[(index + 1) % len(epoch.members)]
    return None


def eviction_timeout_s(*, has_state: bool, is_reachable: bool, has_other_donor: bool) -> float:
    """Return how long a replica that is not training waits before it evicts an unresponsive member.

    Args:
        has_state: Whether the unresponsive member holds the training state.
        is_reachable: Whether its host accepts connections, which means that its process is stopped.
        has_other_donor: Whether another member with the training state responds.

    Returns:
        The extended timeout, or 0 if the regular heartbeat timeout applies.
    """
    if not is_reachable:
        return UNREACHABLE_TIMEOUT_S
    if has_state and not has_other_donor:
        return STOPPED_MEMBER_TIMEOUT_S
    return 0.0


def members_by_slot(slots: Sequence[int], num_slots: int) -> tuple[int, ...]:
    """Return, for each slot, the index of the member that provides its values in a gather or a broadcast.

    The next live member in the ring substitutes for a missing slot.

    Args:
        slots: The slots of the live members.
        num_slots: The total number of slots.
    """

    def next_live_member(slot: int) -> int:
        return min(range(len(slots)), key=lambda i: (slots[i] - slot) % num_slots)

    return tuple(map(next_live_member, range(num_slots)))


# -- reconciliation ----------------------------------------------------------------------------------------------------


class StateLost(RuntimeError):
    """All replicas that had the training state are gone."""


class HeldState(IntEnum):
    """The kind of training state that a member holds in a reconciliation. Higher values take precedence.

    Attributes:
        SKIPPING: The state of an earlier step. The member skips the current step, and the quorum continues without it.
        SEEKING: No state. The member is still seeking its training loop, and the quorum continues without it.
        NOTHING: No state. The member asks to be healed.
        INITIAL: The state that the program initialized or loaded from a file.
        IDENTICAL: Like ``INITIAL``, but known to be equal on all members.
        STORED: A snapshot of an earlier step, in the member's vault.
        TRAINED: The live training state.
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
    """The status that each member of a new epoch sends to the other members during reconciliation.

    Attributes:
        held_state: The kind of state that the member holds.
        can_donate: Whether the state is at a step boundary, so that it can heal a joining replica.
        step: The step of that state.
        timeline_id: The timeline to which that state belongs (see ``continued_timeline_id``).
        is_between_syncs: Whether the member has taken local steps since the last synchronization. It can then donate
            only the program's variables.
        is_in_loop: Whether the member is a joining replica that has already run its setup alone.
        variables_only: Whether the member is a joining replica that requests only the program's variables.
        bars_healing: Whether no replica can join the member's live state. All replicas then restart for a joining one.
        compare_interval: The interval of the corruption check. A joining replica adopts its donor's value.
        donor_timeout_ms: The timeout that the member proposes for the donor (see ``donor_timeout_s``).
        finished_units: The number of finished collective units in each of the program's process groups.
    """

    held_state: HeldState
    can_donate: bool
    step: int
    timeline_id: int = NO_TIMELINE
    is_between_syncs: bool = False
    is_in_loop: bool = False
    variables_only: bool = False
    bars_healing: bool = False
    compare_interval: int = 1
    donor_timeout_ms: int = 0
    finished_units: tuple[int, ...]

    def to_row(self) -> list[int]:
        """Encode the fields as a fixed-length list of integers."""
        *scalars, finished = astuple(self)
        padding = [0] * (MAX_GROUPS - len(finished))
        return [*scalars, *finished, *padding]

    @staticmethod
    def from_row(row: Sequence[int]) -> MemberProgress:
        """Decode a list that ``to_row`` has produced."""
        names = (field.name for field in fields(MemberProgress))
        scalars = row[:-MAX_GROUPS]
        finished = row[-MAX_GROUPS:]
        values = dict(zip(names, (*scalars, finished), strict=True))
        return msgspec.convert(values, MemberProgress, strict=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultTransfer:
    """A transfer of a process group's last collective result to the members that missed it.

    Attributes:
        group: The index of the process group.
        sender: The index of a member that has the result.
        receivers: The indices of the members that lack it.
    """

    group: int
    sender: int
    receivers: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ReconciliationPlan:
    """The transfers that the members of a new epoch perform before training continues.

    Members are identified by their index in the epoch.

    Attributes:
        result_transfers: The collective results to send to members that are behind.
        participants: The members that take part in the program's collectives from now on.
        donor: The member that heals the joining replicas. If None, they must wait for the next epoch.
        receivers: The joining replicas that receive the complete state.
        variable_receivers: The joining replicas that receive only the program's variables.
    """

    result_transfers: tuple[ResultTransfer, ...]
    participants: tuple[int, ...]
    donor: int | None = None
    receivers: tuple[int, ...] = ()
    variable_receivers: tuple[int, ...] = ()


def has_mixed_phases(progress: Sequence[MemberProgress]) -> bool:
    """Return whether some members are already in the training loop while others wait to start the program together.

    This happens if all training state is lost while a joining replica runs its setup. The members in the loop must then
    restart, because the other members cannot run their setup without them.
    """
    in_loop_flags = {member.is_in_loop for member in progress}
    return len(in_loop_flags) > 1 and all(member.held_state is not HeldState.TRAINED for member in progress)


def must_restart_all(progress: Sequence[MemberProgress]) -> bool:
    """Return whether a replica asks to be healed, but can only join the others at a common snapshot."""
    asks_to_join = any(member.held_state in (HeldState.NOTHING, HeldState.STORED) for member in progress)
    return asks_to_join and any(member.bars_healing and member.can_donate for member in progress)


def joiner_is_ahead(progress: Sequence[MemberProgress]) -> bool:
    """Return whether a joining ``Manager`` has a later step than the members that started training without it.

    The stored snapshot of an unchanged program is ignored, because the quorum may have rolled back on purpose.
    """
    trained_steps = [member.step for member in progress if member.held_state is HeldState.TRAINED]
    joining_steps = (
        member.step for member in progress if member.held_state in (HeldState.INITIAL, HeldState.IDENTICAL)
    )
    return bool(trained_steps) and max(joining_steps, default=0) > max(trained_steps)


def has_alternative_donor(holders: Collection[str], newest: Epoch) -> bool:
    """Return whether another member could take over if the current donor abandons a state transfer.

    Args:
        holders: The incarnations, other than the donor, that have the state.
        newest: The newest epoch.
    """
    return any(member.life in holders for member in newest.members)


def donor_timeout_s(progress: Sequence[MemberProgress], min_timeout_s: float) -> float:
    """Return how long the donor's program may take to produce its state before another member replaces the donor.

    Producing the state may be slow on every replica, so the longest proposal wins. A joining replica doubles its
    proposal after each attempt, and a former donor proposes twice the time that its last state took.
    """
    return min(STOPPED_MEMBER_TIMEOUT_S, max(min_timeout_s, *(member.donor_timeout_ms / 1000 for member in progress)))


def continued_timeline_id(epoch: Epoch, progress: Sequence[MemberProgress]) -> int:
    """Return the id of the timeline in which the participants of ``epoch`` train after their reconciliation.

    A timeline is a sequence of steps during which some member always has the live training state. Each start or resume
    of all replicas begins a new timeline, because it may repeat steps with other results.

    The id is a positive 64-bit integer. Its high bits are the epoch's number, so a later timeline of the same job has a
    higher id. Its low bits are a hash of the members' incarnations, because the next job counts its epochs from 1.
    """
    for member in progress:
        if member.held_state is HeldState.TRAINED:
            return member.timeline_id
    incarnations = " ".join(member.life for member in epoch.members)
    digest = hashlib.sha256(incarnations.encode()).digest()
    return int.from_bytes((epoch.number % 2**23).to_bytes(3, "big") + digest[:5], "big")


def plan_reconciliation(progress: Sequence[MemberProgress]) -> ReconciliationPlan:
    """Decide which members participate in the new epoch, and which results and states they must transfer.

    The function is deterministic, so all members compute the same plan.

    Raises:
        StateLost: If no member has the training state.
        ValueError: If the members' programs did not call the same collectives.
    """
    best_state = max(member.held_state for member in progress)
    if best_state is not HeldState.TRAINED:
        skipping_step = max((member.step for member in progress if member.held_state is HeldState.SKIPPING), default=-1)
        if all(member.step < skipping_step for member in progress if member.held_state > HeldState.SEEKING):
            # A member that is skipping its step has the newest state, so all members wait for it.
            return ReconciliationPlan(result_transfers=(), participants=())
    if best_state is HeldState.IDENTICAL:
        most_advanced = max(progress, key=lambda member: (member.step, member.held_state))
        if most_advanced.held_state is HeldState.INITIAL:
            best_state = HeldState.INITIAL  # that member has trained, or has loaded a later checkpoint
    if best_state is HeldState.NOTHING:
        raise StateLost(
            "no replica is left that has the training state; the program must restart, from its own checkpoint if"
            " it has one"
        )

    up_to_date = [i for i, member in enumerate(progress) if member.held_state is best_state]
    if best_state is not HeldState.TRAINED:
        # Snapshots of the same step hold different weights if they belong to different timelines.
        newest = max((progress[i].step, progress[i].timeline_id) for i in up_to_date)
        up_to_date = [i for i in up_to_date if (progress[i].step, progress[i].timeline_id) == newest]
    if best_state is HeldState.INITIAL:
        up_to_date = up_to_date[:1]

    finished_units = {i: progress[i].finished_units for i in up_to_date}
    transfers = _plan_result_transfers(finished_units)
    max_finished = tuple(max(counts) for counts in zip(*finished_units.values(), strict=True))
    donors = [i for i in up_to_date if progress[i].can_donate and progress[i].finished_units == max_finished]
    receivers = [
        i for i, member in enumerate(progress) if i not in up_to_date and member.held_state > HeldState.SEEKING
    ]
    if any(progress[i].is_between_syncs for i in donors):
        receivers = [i for i in receivers if progress[i].variables_only]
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
    """Return the result transfers that must precede the retry of interrupted collective units.

    Args:
        finished: The number of finished units per process group, by member index.
    """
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
