"""Find the slots whose nodes must or should be replaced. ``assignment.py`` chooses the replacements."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace

from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Plan, Strike
from lmres.rendezvous.protocol.planner import blame
from lmres.rendezvous.protocol.records import Member, Ready
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.failures import RecordedFailureClass


@dataclass(frozen=True, slots=True)
class Vacancy:
    """A slot whose node must or should be replaced.

    Attributes:
        node: The slot and its current node.
        reason: Why the node is being replaced.
        hard: Whether the node cannot continue. If False, it may keep the slot while no standby is available.
        quarantine: Whether the node is quarantined when it loses the slot.
        dismissed: Whether the node's agent must exit.
        since_revision: The store revision at which the node was lost, or 0 if it was not.
        failure_class: The plan's failure class if this vacancy, rather than a failure, triggers the plan.
        cause: The plan's cause in that situation.
        is_reserve: Whether the quarantined node remains available as a reserve.
        is_for_strikes: Whether the node is quarantined for its repeated faults.
        is_leaving: Whether the node is still training, but has been preempted.
    """

    node: ActiveNode
    reason: str
    hard: bool = False
    quarantine: bool = False
    dismissed: bool = False
    since_revision: int = 0
    failure_class: RecordedFailureClass = "drain"
    cause: Cause | None = None
    is_reserve: bool = False
    is_for_strikes: bool = False
    is_leaving: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SlotChanges:
    """The result of assigning standbys to vacancies.

    Attributes:
        chosen: The replacement node for each filled slot.
        filled: The vacancies that get a replacement.
        kept: The vacancies without a replacement whose nodes keep their slots.
        empty: The vacancies without a replacement whose nodes cannot continue.
        reverted: The slots that are removed because the group failed right after growing.
    """

    chosen: dict[int, Member] = field(default_factory=dict)
    filled: tuple[Vacancy, ...] = ()
    kept: tuple[Vacancy, ...] = ()
    empty: tuple[Vacancy, ...] = ()
    reverted: tuple[Vacancy, ...] = ()

    @property
    def is_requested(self) -> bool:
        """Whether an operator or a scheduler requested one of the replacements."""
        return any(v.failure_class == "drain" for v in self.filled)

    @property
    def signature(self) -> str:
        """A string that identifies this set of replacements across decisions."""
        return ", ".join(f"{v.failure_class} {v.node.node_id}" for v in self.filled)

    def nodes_after(self, newest: Plan) -> tuple[ActiveNode, ...]:
        """Return the active nodes after applying these changes to the newest plan.

        Empty slots are dropped and the rest are renumbered, except in a replica group, which keeps its empty slots.
        """
        empty = {v.node.slot for v in (*self.empty, *self.reverted)}
        nodes = []
        for node in newest.active:
            if node.slot in empty and newest.group is None:
                continue
            if node.slot in self.chosen:
                nodes.append(active_node(node.slot, self.chosen[node.slot]))
            elif node.slot in empty:
                nodes.append(empty_slot(node.slot))
            else:
                nodes.append(node)
        return tuple(replace(node, slot=slot) for slot, node in enumerate(nodes))


def active_node(slot: int, member: Member) -> ActiveNode:
    return ActiveNode(slot=slot, node_id=member.node_id, incarnation=member.incarnation)


def empty_slot(slot: int) -> ActiveNode:
    return ActiveNode(slot=slot, node_id="", incarnation="")


def merge_by_slot(vacancies: Iterable[Vacancy]) -> list[Vacancy]:
    """Merge the vacancies for the same slot, so that each slot gets only one standby.

    A hard vacancy takes precedence; otherwise the first one does. The node is quarantined or dismissed if any of the
    vacancies requires it. It becomes a reserve only if every reason for its quarantine allows that.
    """
    slots: dict[int, Vacancy] = {}
    for vacancy in vacancies:
        first = slots.get(vacancy.node.slot, vacancy)
        second = vacancy
        if second.hard and not first.hard:
            first, second = second, first
        quarantines = [v for v in (first, second) if v.quarantine]
        reason = first.reason
        if second.quarantine and not first.quarantine:  # this text is also recorded as the reason for the quarantine
            reason += f", and {second.reason}"
        slots[vacancy.node.slot] = replace(
            first,
            reason=reason,
            is_reserve=bool(quarantines) and all(v.is_reserve for v in quarantines),
            is_leaving=first.is_leaving or second.is_leaving,
            quarantine=first.quarantine or second.quarantine,
            dismissed=first.dismissed or second.dismissed,
            since_revision=max(first.since_revision, second.since_revision),
            cause=first.cause or second.cause,
        )
    return list(slots.values())


def find_vacancies(view: StoreView, newest: Plan, faults: list[blame.ObservedFault]) -> list[Vacancy]:
    """Find the slots that are empty, or whose nodes are lost, unhealthy, drained, preempted or suspected of a fault."""
    unfit = {fault.cause.node_id: fault.cause for fault in faults if not fault.fit}
    replaced = nodes_to_replace(view, newest)
    swapped = _nodes_to_swap(view, newest)

    vacant = []
    for node in newest.active:
        name = node.node_id
        override = view.node_override(node.node_id)
        if not name:
            reason = f"replica {newest.group} has a vacant place"
            vacant.append(Vacancy(node, reason, hard=True, failure_class=newest.failure_class))
        elif (lost := blame.node_loss_fault(view, node)) is not None:
            reason = f"{name} is gone ({unfit.get(name, lost.cause).detail})"
            vacant.append(Vacancy(node, reason, hard=True, quarantine=name in unfit, since_revision=lost.revision))
        elif name in unfit:
            vacant.append(Vacancy(node, f"{name} is unfit ({unfit[name].detail})", hard=True, quarantine=True))
        elif override is not None and override.kind == "drain":
            vacant.append(Vacancy(node, f"{name} is drained by the operator ({override.reason})", quarantine=True))
        elif (notice := view.preemption_notice(name)) is not None:
            vacant.append(Vacancy(node, f"{name} was asked to terminate ({notice.reason})", is_leaving=True))
        elif (problem := view.unhealthy_reason(name)) is not None:
            vacant.append(
                Vacancy(node, f"{name} is unhealthy ({problem})", quarantine=True, failure_class="node_unhealthy")
            )
        elif (cause := replaced.get(name)) is not None:
            reason = f"{name} is replaced ({cause.headline()})"
            vacant.append(Vacancy(node, reason, quarantine=True, failure_class=cause.failure_class, cause=cause))
        elif name in swapped:
            vacant.append(
                Vacancy(
                    node, "to determine which of two mismatching replicas is faulty", failure_class="silent_corruption"
                )
            )
    return vacant


def _nodes_to_swap(view: StoreView, newest: Plan) -> set[str]:
    """Return the node in the higher slot of each tie between mismatching replicas. It is not quarantined for that."""
    slots = {n.node_id: n.slot for n in newest.active}
    swapped = set()
    for evidence in view.evidence(newest.generation):
        if evidence.evict and not evidence.attributed:
            suspects = {suspect.node_id for suspect in evidence.cause.suspects} & slots.keys()
            if len(suspects) > 1:
                swapped.add(max(suspects, key=slots.__getitem__))
    return swapped


def nodes_to_replace(view: StoreView, newest: Plan) -> dict[str, Cause]:
    """Return the nodes that must be quarantined according to the evidence of this generation, with the cause."""
    evidence = view.evidence(newest.generation)
    return {e.cause.node_id: e.cause for e in evidence if e.attributed and (e.reaction == "replace" or e.evict)}


def evict_if_over_limit(
    view: StoreView, newest: Plan, charged: ActiveNode | None, strikes: tuple[Strike, ...], policy: Recovery
) -> list[Vacancy]:
    """Vacate the charged node's slot if the node has used up ``--max-restarts`` or has too many strikes.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        charged: The node whose worker caused the failure, if any.
        strikes: The strikes of all nodes, including any for this failure.
        policy: The ``recovery`` section of the policy.

    Returns:
        A list with the vacancy, or an empty list.
    """
    if charged is None:
        return []
    ready = view.get(Ready, newest.generation, charged.node_id)
    if ready is not None and ready.restarts_left == 0:
        return [Vacancy(charged, f"{charged.node_id} has no restarts left (--max-restarts)", hard=True, dismissed=True)]
    return evict_for_strikes(charged, strikes, policy)


def evict_for_strikes(node: ActiveNode, strikes: tuple[Strike, ...], policy: Recovery) -> list[Vacancy]:
    """Return a vacancy if the node has too many strikes."""
    node_strikes = [strike for strike in strikes if strike.node_id == node.node_id]
    if len(node_strikes) < policy.node_strikes:
        return []
    reason = f"{node.node_id} had {len(node_strikes)} process faults (recovery.node_strikes is {policy.node_strikes})"
    is_reserve = policy.quarantined == "park" and not any(strike.is_hardware for strike in node_strikes)
    return [Vacancy(node, reason, quarantine=True, is_for_strikes=True, is_reserve=is_reserve)]


def evict_for_nan(node: ActiveNode, policy: Recovery) -> Vacancy:
    """Vacate the only node that has had a NaN twice. It stays a reserve, because its data may be at fault."""
    reason = f"{node.node_id} had 2 process faults (non-finite values at the same step)"
    return Vacancy(node, reason, quarantine=True, is_for_strikes=True, is_reserve=policy.quarantined == "park")


def without_strike_quarantine(newest: Plan) -> Plan:
    """Revoke the quarantine that the newest plan imposed for strikes, once the program has proved to be at fault."""
    if newest.cause is None:
        return newest
    cleared = (newest.cause.node_id, newest.generation)
    quarantined = tuple(q for q in newest.quarantined if (q.node_id, q.generation) != cleared or not q.is_for_strikes)
    return replace(newest, quarantined=quarantined)


def silent_neighbours(view: StoreView, newest: Plan, vacancies: list[Vacancy], silent: Collection[str]) -> list[str]:
    """Return the active nodes that have late heartbeats and share a failure domain with a lost node.

    When a rack is lost, its leases expire one after another. Waiting for these nodes lets one plan replace them all.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        vacancies: The vacant slots. The nodes of hard vacancies count as lost.
        silent: The nodes whose heartbeats are late.
    """
    lost = {v.node.node_id for v in vacancies if v.hard}
    domains = {failure_domain(view, node_id) for node_id in lost}
    late = (n.node_id for n in newest.active if n.node_id in silent and n.node_id not in lost)
    return [node_id for node_id in late if failure_domain(view, node_id) in domains]


def failure_domain(view: StoreView, node_id: str) -> str:
    """Return a node's failure domain. A node that is no member counts as a domain of its own."""
    member = view.member(node_id)
    if member is not None:
        return member.failure_domain
    return node_id
