"""What depends on this agent's own clock: how long something has lasted, and how long the agent has waited.

``decide`` receives these times as facts (``ClockFacts``). Waits for other nodes do not count the time in which
this agent could not read the store (``LeaseTable.attended_ms``).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from lmres.rendezvous.protocol.groups import group_view
from lmres.rendezvous.protocol.pausing import allowed_ms
from lmres.rendezvous.protocol.plan import Outage
from lmres.rendezvous.protocol.planner import growth, network
from lmres.rendezvous.protocol.planner.decisions import ClockFacts, Commit, Wait
from lmres.rendezvous.protocol.planner.hang_reports import INSPECT_MS, is_wanted, uninspected
from lmres.rendezvous.protocol.planner.preemption import Phase
from lmres.rendezvous.protocol.planner.resume import REPORT_MS, unreported
from lmres.rendezvous.protocol.planner.vacancies import candidates
from lmres.rendezvous.protocol.records import Done, Epoch, Ready
from lmres.rendezvous.protocol.rounds import AgentSettings
from lmres.rendezvous.protocol.store_cache import StoreCache
from lmres.rendezvous.protocol.view import View

BRIEF_MS = 20
"""The wait after a clear cause. It is usually enough to see failures that belong together, so that one plan covers
them."""
HEALTHY_MS = 30_000
"""How long the first start waits for healthy nodes if there are enough nodes but some are unhealthy."""
ABANDONED_MS = 60_000
"""The pause before a replacement is tried again that would have lost too many steps."""
RECONNECT_MS = 120_000
"""Replicas that can not connect commit their next epoch within this time."""
STAGGER_MS = 150
MAX_STAGGER = 10


@dataclass(slots=True)
class _Generation:
    """When this agent first saw or awaited something in one generation. A new plan ends every wait.

    Attributes:
        number: of the generation.
        plan_ms: its plan was read.
        formed_ms: its group has formed.
        evidence_ms: the first evidence of a failure was read.
        proposed_ms: the next plan was first proposed.
        no_standby_ms: training waits for a standby.
        pausing_ms: the workers are asked to pause, after ``beyond`` further steps.
        unknown_ms: it is not known whether there is a state.
        files_ms: the same, but only a steady decision ends this wait.
        abandoned: a replacement that was given up, and when.
        holdings_ms: by node id and incarnation, the report of a vault is awaited.
        reports_ms: by node id, a report on the workers is awaited.
    """

    number: int
    plan_ms: int
    formed_ms: int | None = None
    evidence_ms: int | None = None
    proposed_ms: int | None = None
    no_standby_ms: int | None = None
    pausing_ms: int | None = None
    beyond: int = 0
    unknown_ms: int | None = None
    files_ms: int | None = None
    abandoned: tuple[str, int] = ("", 0)
    holdings_ms: dict[tuple[str, str], int] = field(default_factory=dict)
    reports_ms: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class Timing:
    """One agent's memory of when it saw what, for one ``group`` or for the whole run."""

    settings: AgentSettings
    cache: StoreCache
    group: int | None = None
    _seen: _Generation = field(default_factory=lambda: _Generation(number=0, plan_ms=0))
    _started_ms: int | None = None
    _enough_ms: int | None = None
    """Since when there are enough nodes for the first start."""
    _standbys_seen_ms: dict[tuple[str, int], int] = field(default_factory=dict)
    """By incarnation and last declined growth, since when a standby is healthy."""
    _epoch_seen: tuple[object, int, int] = (None, 0, 0)
    """The replicas and the newest step, the number of their epoch, and when the agent first saw that."""
    _reconnects: Outage | None = None

    @property
    def view(self) -> View:
        return group_view(self.cache.view, self.group)

    def begin(self, now_ms: int) -> None:
        """Remember when the first round began."""
        if self._started_ms is None:
            self._started_ms = now_ms

    def mark_evidence(self, now_ms: int) -> None:
        """Remember when this agent first saw evidence of a failure in this generation, together with the leases.

        Evidence that is read later in a round may be newer than the heartbeats that the next round reads.
        """
        self.mark_plan(now_ms)
        if self._seen.evidence_ms is None and self.view.has_failed():
            self._seen.evidence_ms = now_ms

    def mark_plan(self, now_ms: int) -> None:
        """Remember when the newest plan and its formation were first seen."""
        generation = self.view.generation
        if self._seen.number != generation:
            self._seen = _Generation(number=generation, plan_ms=self.cache.leases.attended_ms(now_ms))
        if self._seen.formed_ms is None and self.view.formed(generation) is not None:
            self._seen.formed_ms = now_ms

    def is_pausing(self, now_ms: int) -> bool:
        """Return whether the newest plan still waits for the network to recover."""
        self.mark_plan(now_ms)
        plan, waited_ms = self.view.newest_plan(), self.cache.leases.attended_ms(now_ms) - self._seen.plan_ms
        return plan is not None and plan.outage is not None and waited_ms < plan.outage.pause_ms

    # -- before a decision --------------------------------------------------------------------------------------------

    def observed(self, now_ms: int, leaving: Phase) -> ClockFacts:
        """Return the times as the facts of a decision. ``leaving``: as in ``ClockFacts``."""
        cache, leases, settings, seen = self.cache, self.cache.leases, self.settings, self._seen
        attended_ms = leases.attended_ms(now_ms)
        generation_ms = now_ms - seen.formed_ms if seen.formed_ms is not None else 0
        waited_ms = attended_ms - seen.no_standby_ms if seen.no_standby_ms is not None else 0
        watched = cache.watched() if self.group is None else self.view.live_members()
        self._note_enough_nodes(attended_ms)
        return ClockFacts(
            unconfirmed=self._unconfirmed(),
            late=self._late(attended_ms),
            silent=frozenset(m.node_id for m in watched if leases.is_silent(m.node_id, now_ms)),
            unreadable=frozenset(n for n in self.view.unreadable_members() if leases.may_be_alive(n, now_ms)),
            generation_ms=generation_ms,
            wait_over=waited_ms >= settings.join_timeout_ms,
            pause_overdue=self._pause_overdue(attended_ms, generation_ms),
            step=self._newest_step(),
            abandoned=seen.abandoned[0] if attended_ms - seen.abandoned[1] < ABANDONED_MS else "",
            leaving=leaving,
            inspections_overdue=frozenset(n for n, ms in seen.reports_ms.items() if attended_ms - ms >= INSPECT_MS),
            holdings_overdue=frozenset(
                who[0]
                for who, ms in seen.holdings_ms.items()
                if attended_ms - ms >= REPORT_MS and cache.view.is_live(*who)
            ),
            state_overdue=self._is_state_overdue(attended_ms),
            files_overdue=seen.files_ms is not None and attended_ms - seen.files_ms >= settings.files_timeout_ms,
            healthy_overdue=self._is_healthy_overdue(attended_ms),
            awaits_order=self._awaits_order(attended_ms),
            standby_ms=self._standby_ms(attended_ms),
            reconnects=self._count_reconnects(attended_ms) if self.group is None else None,
        )

    def _count_reconnects(self, attended_ms: int) -> Outage | None:
        """Count the epochs of the same replicas that have followed each other closely, without a step."""
        epoch, (before, number, since_ms) = self.view.get(Epoch), self._epoch_seen
        if epoch is None:
            return None
        state = epoch.members, self._newest_step()
        if state != before or attended_ms - since_ms > RECONNECT_MS:
            self._reconnects = None
        elif epoch.number == number:
            return self._reconnects
        elif (known := self._reconnects) is None:
            self._reconnects = Outage(failures=1)
        else:
            self._reconnects = Outage(failures=known.failures + 1, lasted_ms=known.lasted_ms + attended_ms - since_ms)
        self._epoch_seen = state, epoch.number, attended_ms
        return self._reconnects

    def _standby_ms(self, attended_ms: int) -> dict[str, int]:
        """Return how long each standby of a group that has shrunk has waited. A declined growth starts that anew."""
        view, plan, seen = self.view, self.view.newest_plan(), self._standbys_seen_ms
        keys = {}
        if plan is not None and growth.lacking(view, plan):
            keys = {m.node_id: (m.incarnation, growth.declined(view, plan)) for m in candidates(view)}
        self._standbys_seen_ms = {key: seen.get(key, attended_ms) for key in keys.values()}
        return {node_id: attended_ms - self._standbys_seen_ms[key] for node_id, key in keys.items()}

    def _is_state_overdue(self, attended_ms: int) -> bool:
        """Return whether the run has waited too long to learn whether there is a state.

        A run that has trained waits longer than a new job, because its end would lose what is in memory.
        """
        settings, is_new = self.settings, self.view.newest_plan() is None
        limit_ms = settings.files_timeout_ms if is_new else settings.join_timeout_ms
        return self._seen.unknown_ms is not None and attended_ms - self._seen.unknown_ms >= limit_ms

    def _note_enough_nodes(self, attended_ms: int) -> None:
        """Remember since when there are enough nodes for the first start, whatever their health."""
        view = self.view
        if view.newest_plan() is not None:
            return
        there = [m for m in view.live_members() if view.quarantine_reason(m.node_id) is None]
        if len(there) < self.settings.config.min_nodes:
            self._enough_ms = None
        elif self._enough_ms is None:
            self._enough_ms = attended_ms

    def _is_healthy_overdue(self, attended_ms: int) -> bool:
        """Return whether enough nodes for a start have been there for a while, whatever their health."""
        if self.view.newest_plan() is not None or self._enough_ms is None:
            return False
        return attended_ms - self._enough_ms >= min(HEALTHY_MS, self.settings.join_timeout_ms // 2)

    def _awaits_order(self, attended_ms: int) -> bool:
        """Return whether the first start may still wait for more nodes than it needs. That never ends an agent."""
        if self._enough_ms is None or self._lasted_ms(attended_ms) >= self.settings.join_timeout_ms // 2:
            return False
        return attended_ms - self._enough_ms < self.settings.order_wait_ms

    def _lasted_ms(self, attended_ms: int) -> int:
        """Return how long this agent has taken part."""
        return attended_ms - (self._started_ms or 0)

    def _unconfirmed(self) -> frozenset[str]:
        """Return the active nodes that have sent no heartbeat since the evidence arrived."""
        plan, leases, since_ms = self.view.newest_plan(), self.cache.leases, self._seen.evidence_ms
        if plan is None:
            return frozenset()
        others = [n.node_id for n in plan.active if n.node_id not in (self.cache.me.node_id, "")]
        return frozenset(n for n in others if since_ms is None or leases.seen(n).heard_ms <= since_ms)

    def _late(self, attended_ms: int) -> frozenset[str]:
        """Return nodes that are alive but do not become ready, for example because their old workers can not be
        killed."""
        view = self.view
        plan = view.newest_plan()
        if plan is None or plan.action == "stop" or view.formed(plan.generation) is not None:
            return frozenset()
        if attended_ms - self._seen.plan_ms < self.settings.form_timeout_ms + network.delay_ms(plan):
            return frozenset()
        ready = view.by_node(Ready, plan.generation)
        return frozenset(n.node_id for n in plan.active if n.node_id not in ready)

    def _pause_overdue(self, attended_ms: int, generation_ms: int) -> bool:
        """Return whether the time limit for pausing the workers is over."""
        plan = self.view.newest_plan()
        if plan is None or self._seen.pausing_ms is None:
            return False
        steps, kept = self._newest_step() - plan.recovery_step, self.cache.leases.kept(n.node_id for n in plan.active)
        paused_ms = attended_ms - self._seen.pausing_ms
        return paused_ms >= allowed_ms(max(0, generation_ms - paused_ms), steps, kept, self._seen.beyond)

    def _newest_step(self) -> int:
        """Return the newest step in the leases of the active nodes, 0 if none reports one."""
        plan, leases = self.view.newest_plan(), self.cache.leases
        active = plan.active if plan is not None else ()
        return max((leases.seen(n.node_id).lease.step or 0 for n in active), default=0)

    # -- after a decision ---------------------------------------------------------------------------------------------

    def note_abandoned(self, what: str, now_ms: int) -> None:
        """Remember that this replacement was given up, because it would lose too many steps."""
        self._seen.abandoned = (what, self.cache.leases.attended_ms(now_ms))

    def note_pause(self, now_ms: int, *, wanted: bool, beyond: int = 0) -> None:
        self._seen.beyond = max(beyond, self._seen.beyond) if wanted else 0
        if not wanted:
            self._seen.pausing_ms = None
        elif self._seen.pausing_ms is None:
            self._seen.pausing_ms = self.cache.leases.attended_ms(now_ms)

    def note_asked(self, asked: Iterable[str], now_ms: int) -> None:
        """Remember since when the decision waits for reports on the workers of the ``asked`` nodes.

        An agent that missed the deadline is skipped until it reports, even if new alarms arrive.
        """
        view, plan, seen = self.view, self.view.newest_plan(), self._seen
        if plan is not None and seen.reports_ms:
            left = (
                uninspected(view, plan, frozenset(view.by_node(Done, plan.generation))) if is_wanted(view, plan) else ()
            )
            seen.reports_ms = {n: seen.reports_ms[n] for n in left if n in seen.reports_ms}
        for node_id in asked:
            seen.reports_ms.setdefault(node_id, self.cache.leases.attended_ms(now_ms))

    @property
    def awaited_reports(self) -> Collection[str]:
        """The nodes that were asked, and have not reported on their workers yet."""
        return self._seen.reports_ms.keys()

    def note_wait(self, wait: Wait, now_ms: int) -> bool:
        """Remember since when the decision waits, and for which nodes. Return whether the first start has taken too
        long."""
        view, seen, attended_ms = self.view, self._seen, self.cache.leases.attended_ms(now_ms)
        seen.proposed_ms = None
        if not wait.for_standby and not wait.unreported:
            seen.no_standby_ms = None
        elif wait.for_standby and seen.no_standby_ms is None:
            seen.no_standby_ms = attended_ms
        if not wait.for_state and not wait.unreported:
            seen.unknown_ms = None
        elif seen.unknown_ms is None:
            seen.unknown_ms = attended_ms
        if wait.is_steady:  # as after a rollback that was declined
            seen.files_ms = None
        elif wait.for_state and seen.files_ms is None:
            seen.files_ms = attended_ms
        # Without a freeze no node has to report.
        left, whole = (
            {*(unreported(view, view.newest_plan(), frozenset()) if wait.freeze else ()), *wait.takes},
            self.cache.view,
        )
        seen.holdings_ms = {who: ms for who, ms in seen.holdings_ms.items() if who[0] in left}
        for member in whole.live_among(wait.unreported):
            seen.holdings_ms.setdefault((member.node_id, member.incarnation), attended_ms)
        return view.newest_plan() is None and self._lasted_ms(attended_ms) >= self.settings.join_timeout_ms

    def left_ms(self, decision: Commit, now_ms: int) -> int:
        """Return how long this agent waits for more evidence before it commits the plan; 0 or less means that it
        commits now.

        The time starts with the first proposal for this generation, so that new evidence can not delay a plan for ever.
        After a clear cause it starts with the first evidence, because the wait for the vaults' reports counts too.
        Deciders that are earlier in the order commit first.
        """
        seen = self._seen
        since_ms = seen.proposed_ms = now_ms if seen.proposed_ms is None else seen.proposed_ms
        window_ms = round(self.settings.recovery.evidence_window_s * 1000)
        listen_ms = {"now": 0, "brief": min(BRIEF_MS, window_ms), "window": window_ms}[decision.settle]
        if decision.settle == "brief" and seen.evidence_ms is not None:
            listen_ms = max(0, listen_ms - max(0, since_ms - seen.evidence_ms))
        index = self.cache.decider_index() or 0
        return listen_ms + STAGGER_MS * min(index, MAX_STAGGER) - (now_ms - since_ms)
