"""Write the next plan of a run: who holds which slot, what is restored, and why.

What a recovery is about was found by ``decide``; nothing is decided here but how long to wait for more evidence.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.groups import group_view
from lmres.rendezvous.protocol.plan import (
    ActiveNode,
    Cause,
    Fallback,
    Outage,
    Plan,
    Quarantined,
    Streak,
    Strike,
    some_names,
)
from lmres.rendezvous.protocol.planner import network, numbers
from lmres.rendezvous.protocol.planner.blame import FaultWitness
from lmres.rendezvous.protocol.planner.fallback import is_refusal, is_unproved
from lmres.rendezvous.protocol.planner.resume import Resume
from lmres.rendezvous.protocol.planner.vacancies import (
    SlotChanges,
    Vacancy,
    active_node,
    readmit_advice,
    to_be_replaced,
)
from lmres.rendezvous.protocol.records import Member
from lmres.rendezvous.protocol.view import View
from lmres.scout.failures import traits_of

Settle = Literal["now", "brief", "window"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """The facts of one recovery.

    ``final``: the evidence requires a plan, whatever arrives later. ``state``: what the nodes of the newest plan could
    restore. ``fallback``: what the next generation gives up. ``undone``: as in ``SlotChanges``.
    ``outage``, ``pause_ms``, ``checks_hosts``, ``crawls``: as in ``Plan``. ``remark``: for its reason.
    """

    strikes: tuple[Strike, ...]
    streak: Streak
    run_ms: int
    vacancies: list[Vacancy]
    state: Resume | None
    fallback: Fallback
    first: FaultWitness | None = None
    final: bool = True
    clear: bool = True
    charged: ActiveNode | None = None
    undone: tuple[Vacancy, ...] = ()
    outage: Outage | None = None
    pause_ms: int = 0
    checks_hosts: bool = False
    crawls: int = 0
    remark: str = ""

    @property
    def cause(self) -> Cause | None:
        return self.first.cause if self.first is not None else None


def calm_case(newest: Plan, generation_ms: int, state: Resume | None, vacancies: list[Vacancy]) -> Case:
    """Return the facts of a new start without a failure."""
    run_ms = newest.run_ms + generation_ms
    back = Fallback(own_failure=newest.fallback.own_failure)
    return Case(strikes=newest.strikes, streak=Streak(), run_ms=run_ms, vacancies=vacancies, state=state, fallback=back)


def recovery_plan(view: View, newest: Plan, case: Case, active: tuple[ActiveNode, ...], slots: SlotChanges) -> Plan:
    """Return the plan for these active nodes. The run continues without the slots that stay empty."""
    generation = newest.generation + 1
    emptied = (*slots.filled, *slots.empty, *slots.undone)
    accused = to_be_replaced(view, newest)
    recalled = {member.node_id for member in slots.chosen.values()}.intersection(view.reserve_ids())
    quarantined = [q for q in newest.quarantined if _still_held(view, q) and q.node_id not in recalled]
    quarantined += [
        Quarantined(node_id=v.node.node_id, generation=generation, reason=v.reason, is_reserve=v.is_reserve)
        for v in emptied
        if v.quarantine
    ]
    quarantined = [replace(q, is_reserve=False) if q.node_id in accused else q for q in quarantined]
    held = {q.node_id for q in quarantined} | {n.node_id for n in newest.active}
    quarantined += [  # accused after another node had taken its slot
        Quarantined(node_id=node_id, generation=generation, reason=f"{node_id} was at fault ({found.headline()})")
        for node_id, found in sorted(accused.items())
        if node_id not in held
    ]
    quarantined_ids = {q.node_id for q in quarantined}
    dismissed = {v.node.node_id: v.reason for v in slots.filled if v.dismissed}
    busy = {*quarantined_ids, *dismissed, *(n.node_id for n in active)}
    cause = case.cause
    charged = case.charged
    is_refused = is_refusal(case.cause)
    is_charged = charged is not None and all(v.node.slot != charged.slot for v in emptied)
    wish = emptied[0] if emptied else None  # without a failure and without this, it is a rehearsal
    has_failed = cause is not None and bool(traits_of(cause.failure_class).sized_as)
    return Plan(
        generation=generation,
        from_generation=newest.generation,
        action="shrink" if slots.empty or slots.undone else "replace" if slots.filled else "restart",
        failure_class=cause.failure_class if cause is not None else wish.failure_class if wish else "none",
        active=active,
        standby=tuple(m.node_id for m in view.usable() if m.node_id not in busy),
        quarantined=tuple(quarantined),
        reason=_reason(view, case, slots, newest.first_slot),
        recovery_source={str(n.slot): "none" for n in active},
        verdict="attributed" if case.clear else "inconclusive",
        cause=cause or (wish.cause if wish else None),
        charged=(charged.node_id,) if charged is not None and is_charged else (),
        dismissed=dismissed,
        strikes=tuple(s for s in case.strikes if s.node_id not in quarantined_ids),
        streak=case.streak,
        run_ms=case.run_ms,
        origin=newest.origin + 1,
        fallback=case.fallback,
        reshard_refused=newest.reshard_refused or (is_refused and not slots.undone) or None,
        growth_refused=newest.growth_refused or (is_refused and bool(slots.undone)) or None,
        outage=case.outage,
        pause_ms=case.pause_ms,
        checks_hosts=case.checks_hosts or None,
        crawls=case.crawls or None,
        run_failures=(newest.run_failures or 0) + has_failed or None,
        restarts_without_state=newest.restarts_without_state,
        skipped=newest.skipped,
        troubles=newest.troubles,
    )


def _reason(view: View, case: Case, slots: SlotChanges, first_slot: int) -> str:
    if case.cause and case.cause.headline() not in case.fallback.reason:
        parts = [case.cause.headline()]
    else:
        parts = []
    parts += filter(None, [case.remark])
    for v in slots.filled:
        slot = first_slot + v.node.slot
        heir = slots.chosen[v.node.slot].node_id
        move = f"slot {slot} goes from {v.node.node_id} to {heir}: {v.reason}"
        parts.append(move if v.node.node_id else f"{heir} takes slot {slot}, which was empty")
        if heir in view.reserve_ids():
            parts.append(f"{heir} was quarantined only for crashes or hangs, and there is no standby")
    has_one_node = view.config is not None and view.config.max_nodes == 1  # then no standby can ever join
    for v in () if has_one_node else slots.kept:
        parts.append(f"{v.node.node_id} keeps slot {first_slot + v.node.slot} because there is no standby: {v.reason}")
    for v in slots.empty:
        parts.append(f"the others go on without {v.node.node_id}, because there is no standby: {v.reason}")
    if slots.empty:
        parts[-1] += readmit_advice(view)
    if slots.undone:
        names = some_names([v.node.node_id for v in slots.undone])
        parts.append(f"the larger group has failed, so the others go on without {names}")
        parts += [v.reason for v in slots.undone if v.reason]
    if case.checks_hosts:
        parts.append("no host is named, so the hosts check each other first")
    if case.pause_ms:
        outage = None if case.fallback.hands_off else case.outage
        if outage and outage.pause_ms:
            why = network.failed(outage)
        else:
            why = "the failure has come again"
        parts.append(f"{why}, so the start waits {round(case.pause_ms / 1000, 1):g} s")
    return "; ".join(dict.fromkeys(parts))


def settle_time(view: View, case: Case, slots: SlotChanges) -> Settle:
    """Return how long to wait for more evidence, or for a standby if a slot is empty.

    A node that comes back may register just after an early standby. So the whole window applies if a standby that
    joined after the loss would take the slot of another node.
    """
    if slots.empty or (case.first is not None and case.first.weight != "primary"):
        return "window"
    for vacancy in slots.filled:
        member = slots.chosen[vacancy.node.slot]
        late = view.revision_of(Member, member.node_id) > vacancy.since_revision > 0
        if late and member.node_id != vacancy.node.node_id:
            return "window"
    if case.cause is not None and case.cause.rank is not None:
        return "brief"
    return "now"


def _still_held(view: View, item: Quarantined) -> bool:
    hold = view.hold(item.node_id)
    return not (hold is not None and hold.kind == "readmit" and hold.generation >= item.generation)


def active_nodes(members: list[Member]) -> tuple[ActiveNode, ...]:
    return tuple(active_node(i, m) for i, m in enumerate(members))


def stop_plan(newest: Plan, lasted_ms: int, reason: str, code: ExitCode, case: Case | None = None) -> Plan:
    """Return the last plan. ``lasted_ms``: the duration of the generation of ``newest``. ``case``: of its failure."""
    cause = case.cause if case is not None else None
    plan = Plan(
        generation=newest.generation + 1,
        from_generation=newest.generation,
        action="stop",
        failure_class=cause.failure_class if cause is not None else "none",
        active=newest.active,
        quarantined=newest.quarantined,
        reason=reason,
        verdict="attributed" if case is None or case.clear else "inconclusive",
        cause=cause,
        strikes=newest.strikes,
        streak=(case or newest).streak,
        run_ms=newest.run_ms + lasted_ms,
        origin=newest.origin + 1,
        exit_code=int(code),
        reshard_refused=newest.reshard_refused,
        skipped=newest.skipped,
    )
    return named(plan)


def run_plan(view: View, parts: Mapping[int, Plan], lead: int, *, joins_at: int | None = None) -> Plan:
    """Return the plan of the whole run that has these plans of its groups as parts.

    It has the cause and the reason of the group ``lead``. ``joins_at``: the step of the replicas that train meanwhile.
    """
    newest = view.newest_plan()
    main = parts[lead]
    generation = view.generation + 1
    size = len(main.active)
    groups = len(newest.generations) if newest is not None else len(parts)
    nodes = dict(enumerate(newest.active if newest is not None else ()))
    kept = []
    sources = dict[str, str]()
    writers = dict[str, str]()
    skipped = numbers.joined(each for plan in (*parts.values(), newest) if plan is not None for each in plan.skipped)
    for group, part in sorted(parts.items()):
        before = group_view(view, group).newest_plan()
        first = group * size
        does_start = part.action != "stop" and all(n.node_id for n in part.active)
        starts = ((before.starts or 0) if before is not None else 0) + does_start
        own = replace(part, generation=generation, group=group, starts=starts, skipped=skipped)
        kept.append(replace(own, standby=(), quarantined=()))
        nodes |= {first + n.slot: replace(n, slot=first + n.slot) for n in part.active}
        heals = joins_at and does_start
        sources |= {str(first + int(slot)): "replica" if heals else to for slot, to in part.recovery_source.items()}
        writers |= {f"{group}.{rank}": node_id for rank, node_id in part.writers.items()}
    held = newest.quarantined if newest is not None else ()
    quarantined = _quarantined_by(parts.values(), {n.node_id for n in nodes.values()})
    busy = {*quarantined, *(n.node_id for n in nodes.values())}
    plan = Plan(
        generation=generation,
        from_generation=view.generation,
        action=main.action,
        failure_class=main.failure_class,
        active=tuple(nodes[slot] for slot in range(groups * size)),
        standby=tuple(node_id for node_id in main.standby if node_id not in busy and view.leaving(node_id) is None),
        quarantined=tuple(q if q in held else replace(q, generation=generation) for q in quarantined.values()),
        reason=f"replica {lead}: {main.reason}" if len(parts) == 1 and newest is not None else main.reason,
        recovery_step=joins_at or main.recovery_step,
        recovery_source=sources,
        trust=main.trust,
        verdict=main.verdict,
        cause=main.cause,
        charged=main.charged,
        dismissed=main.dismissed,
        exit_code=main.exit_code,
        steps_made=joins_at or main.steps_made,
        rehearsal=main.rehearsal,
        skipped=skipped,
        writers=writers,
        parts=tuple(kept),
        generations=tuple(generation if newest is None or n in parts else newest.generations[n] for n in range(groups)),
    )
    return named(plan)


def _quarantined_by(parts: Iterable[Plan], active: Collection[str]) -> dict[str, Quarantined]:
    """Merge the quarantines of several groups. Only one of them may know that a reserve is accused, or has a slot."""
    found: dict[str, Quarantined] = {}
    for part in parts:
        for item in part.quarantined:
            if not item.is_reserve:
                found[item.node_id] = item
            elif item.node_id not in active:
                found.setdefault(item.node_id, item)
    return found


def named(plan: Plan) -> Plan:
    digest = hashlib.sha256(encode(plan).encode()).hexdigest()[:10]
    return replace(plan, plan_id=f"g{plan.generation}-{digest}")


def aside_notice(key: tuple[int, int]) -> str:
    return f"the state of step {key[0]} is set aside in files"


def resumed(plan: Plan, state: Resume | None) -> Plan:
    """Return the plan with the state that it restores."""
    if state is None:
        return plan
    back = plan.fallback
    parts = [part for part in (plan.reason,) if part]
    if back.reason:
        parts.append(back.reason)
        parts.append(f"the program starts by itself, from its own newest checkpoint if it has one{state.silence}")
    else:
        parts.append(state.words)
        if state.is_finished:
            parts.append("the run has finished there, so only what follows its loop runs, unless the loop goes further")
        if back.failures and state.step:
            if back.direct:
                how = "at the first forward, without seeking"
            else:
                how = "with a looser search for the loop"
            how = "in another way" if is_unproved(plan.cause) else how
            parts.append(f"the resume has failed {'twice' if back.failures > 1 else 'once'} and is tried again {how}")
    if plan.set_aside is not None:
        parts.append(aside_notice(plan.set_aside))
    if back.hands_off:
        parts.append("the workers run without protection, because it may be the cause")
    return replace(
        plan,
        recovery_step=state.step,
        recovery_origin=state.from_origin,
        recovery_source=state.source,
        recovery_topology=state.topology or None,
        holders=state.holders,
        is_finished=state.is_finished or None,
        trust=state.trust,
        origin=state.origin,
        doubts=state.doubts,
        reason="; ".join(parts),
    )
