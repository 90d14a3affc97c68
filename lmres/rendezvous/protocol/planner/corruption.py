"""Turn the differences that the vaults find between replicas (``lmres.gemini.protocol.certify``) into evidence.

======= ============================================================ =================================================
check   what was found                                               what follows
======= ============================================================ =================================================
state   replicas have different parameters or optimizer state        restore the newest state on which they agree
replay  replicas computed a part of the model twice, and differ      restore the newest state that a replay verified
once    one computation gave two results, and then the same again    an event; no rank is accused
again   the same steps were repeated and now all replicas agree, so  replace the node if there is a standby
        the ranks that differed the first time were wrong
======= ============================================================ =================================================

If a majority agrees, the node of the others is replaced too. Without a majority no node gets a strike or is
quarantined. But a faulty device computes wrongly again when the steps are repeated. So if two replicas differ in a
replay, a standby takes the higher slot of the two, as a third opinion. If they differ again, the node that stayed is
wrong. If the part passes twice (``cleared``), the node that was replaced is wrong. If the policy says ``report``, there
are only events.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import msgspec

from lmres.link.messages import Difference
from lmres.policy.schema import Policy
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Plan
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Member
from lmres.rendezvous.protocol.view import View
from lmres.scout.consensus import Opinion, judge, ranks
from lmres.scout.hangs.localize import Suspect

_DOUBT = "; no state is verified by replay, so the newest one is restored: it is unverified and may contain the error"


@dataclass(frozen=True, slots=True, kw_only=True)
class Charge:
    """One piece of evidence to publish. The fields are those of ``Evidence``."""

    cause: Cause
    reaction: Literal["recover", "replace", "report"]
    evict: bool = False
    attributed: bool = False
    trusted: tuple[int, int] | None = None


def why_not_compared(policy: Policy) -> str:
    """Return why a run with this policy cannot compare its replicas, or an empty string."""
    if policy.mode == "quorum":
        if policy.quorum.world == "dynamic":
            return "the program has its state to itself (quorum.world: dynamic)"
        return ""
    if Checkpointing.of(policy).enabled:
        return ""
    return "no states are captured (see checkpoint, workers.resume)"


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultDifference:
    """What the vaults have found. ``groups``: the ranks that agree with each other. ``ranks``: those that were wrong or
    unsteady. ``what``: the part that was replayed. ``then``: the origin in which the difference was first seen.
    ``trusted``: the newest state (step, origin) that may be restored; None: no state is known to be good."""

    check: str
    step: int
    groups: tuple[tuple[int, ...], ...] = ()
    ranks: tuple[int, ...] = ()
    what: str = ""
    then: int | None = None
    trusted: tuple[int, int] | None = None


def charges(
    event: Mapping[str, object], *, view: View, plan: Plan, me: Member, local_world_size: int, replace: bool
) -> tuple[Charge, ...]:
    """Return the evidence that follows from a vault's event.

    ``plan``: of the generation that the event is about. ``replace``: the policy replaces nodes, and not only reports.
    """
    found = msgspec.convert(event, VaultDifference)
    check = found.check
    step = found.step
    trusted = found.trusted
    what = _what(check, found.what, found.ranks)
    right = tuple(sorted(rank for group in found.groups for rank in group if rank not in found.ranks))
    reaction: Literal["recover", "replace", "report"] = "report"
    if replace:
        reaction = "replace" if check in ("again", "cleared") else "recover"

    def accuse(rank: int, place: Plan, detail: str) -> Cause:
        slot, local_rank = divmod(rank, local_world_size)
        more = {"rank": rank, "local_rank": local_rank, "step": step}
        return view.cause(place.active[slot], "silent_corruption", detail, **more)

    if check == "again":
        detail = (
            f"had different parameters or optimizer state than {ranks(right)};"
            " when the steps were repeated, all ranks agreed with the others"
        )
        # The plan of the generation in which the difference was first seen.
        place = next((p for p in view.plans_after(0) if p.origin == found.then), plan)
        return tuple(
            Charge(cause=accuse(rank, place, detail), reaction=reaction, attributed=True)
            for rank in _one_per_node(found.ranks, place, local_world_size)
            if place.active[rank // local_world_size] in plan.active  # a node that has left can not be replaced
        )
    if check == "once":
        return (Charge(cause=_cause(me, _once(found.ranks, what), step), reaction="report"),)
    before = view.get(Plan, plan.from_generation)
    replaced = _replaced(plan, before)
    if check == "cleared":
        if before is None or replaced is None:
            return ()
        detail = f"differed in {what}; the difference is gone since another node has slot {replaced.slot}"
        cause = accuse(replaced.slot * local_world_size, before, detail)
        return (Charge(cause=cause, reaction=reaction, attributed=True),)
    is_spoilt = check == "state" and found.ranks and right  # values that are not finite need no majority
    if is_spoilt:
        opinion = Opinion(wrong=found.ranks, right=right)
    else:
        opinion = judge(found.groups)
    if check == "replay" and not opinion.attributed and replaced is not None:
        new = [side for side in found.groups if any(rank // local_world_size == replaced.slot for rank in side)]
        stayed = [side for side in found.groups if side not in new]
        if len(new) == len(stayed) == 1:  # the same two differ again after one was replaced
            opinion = Opinion(wrong=stayed[0], right=new[0])
    doubt = _DOUBT if check == "replay" and trusted is None else ""
    if not opinion.attributed:
        two = check == "replay" and replace
        nodes = {n.slot: n.node_id for n in plan.active}
        differing = (rank for group in found.groups for rank in group if two and rank // local_world_size in nodes)
        suspects = tuple(Suspect(node_id=nodes[rank // local_world_size], rank=rank) for rank in differing)
        cause = _cause(me, _undecided(found.groups, what, step) + doubt, step, suspects)
        return (Charge(cause=cause, reaction=reaction, evict=two, trusted=trusted),)
    detail = f"differs from {ranks(opinion.right)} in {what}{doubt}"
    causes = (accuse(rank, plan, detail) for rank in _one_per_node(opinion.wrong, plan, local_world_size))
    return tuple(Charge(cause=c, reaction=reaction, evict=replace, attributed=True, trusted=trusted) for c in causes)


def charge_of_replica(found: Difference, me: Member, *, rank: int, local_rank: int, pid: int) -> Charge:
    """Return the evidence that follows from the report of this node's worker. A worker reports no other one."""
    what = _what(found.check, found.what)
    reaction: Literal["recover", "report"] = "recover" if found.leaves else "report"
    if found.check == "once":
        return Charge(cause=_cause(me, _once((found.rank,), what), found.step), reaction="report")
    opinion = judge(found.groups)
    if not opinion.attributed:
        return Charge(cause=_cause(me, _undecided(found.groups, what, found.step), found.step), reaction=reaction)
    cause = _cause(me, f"differs from {ranks(opinion.right)} in {what}", found.step)
    cause = replace(cause, node_id=me.node_id, incarnation=me.incarnation, rank=rank, local_rank=local_rank, pid=pid)
    return Charge(cause=cause, reaction=reaction, evict=found.leaves, attributed=True)


def _once(unsteady: Sequence[int], what: str) -> str:
    return f"{ranks(unsteady)} got two different results in {what}, and then equal ones; no rank is accused"


def _undecided(groups: Sequence[Sequence[int]], what: str, step: int) -> str:
    return f"{' against '.join(map(ranks, groups))} in {what}, after step {step}: it is not known which is wrong"


def _replaced(plan: Plan, before: Plan | None) -> ActiveNode | None:
    """Return the node whose slot ``plan`` gave to another one for a third opinion, or None."""
    if before is None or plan.failure_class != "silent_corruption" or plan.verdict != "inconclusive":
        return None
    changed = [old for old, new in zip(before.active, plan.active, strict=False) if old != new]
    return changed[0] if len(changed) == 1 else None


def _what(check: str, part: str, not_finite: Sequence[int] = ()) -> str:
    if check in ("state", "again"):
        if not_finite:
            return "parameters that are not finite"
        return "parameters or optimizer state"
    return f"the output of {part.partition('|')[0]} for the same inputs"


def _one_per_node(wrong: tuple[int, ...], plan: Plan, local_world_size: int) -> list[int]:
    """Return the lowest of these ranks on each node."""
    first: dict[int, int] = {}
    for rank in sorted(wrong):
        slot = rank // local_world_size
        if slot < len(plan.active):
            first.setdefault(slot, rank)
    return list(first.values())


def _cause(me: Member, detail: str, step: int, suspects: tuple[Suspect, ...] = ()) -> Cause:
    """Return a cause without a guilty node. ``suspects``: the ranks that differ, where a third opinion is wanted."""
    return Cause(
        failure_class="silent_corruption",
        node_id="",
        incarnation="",
        host=me.host,
        detail=detail,
        step=step,
        suspects=suspects,
    )
