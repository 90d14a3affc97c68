"""One agent's round: read the store, report facts, declare lost members, decide, follow the plan.

A round is a generator that yields one store request at a time and receives the answer. Its driver (a thread with a real
store, or the simulator) may stop it between any two requests. The agent remembers only what an answer has confirmed,
and every write is a compare-and-set or harmless when repeated. So an interrupted round is simply run again.

The round itself changes nothing on the host: its ``Outcome`` has the orders (``rounds``).

``view`` has the records of the whole run, ``own`` those of this agent's group. In ``mode: restart`` they are the same.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass, field, replace
from operator import attrgetter

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import Holdings
from lmres.rendezvous.protocol import records, rounds
from lmres.rendezvous.protocol.decider import Decider, must_inspect
from lmres.rendezvous.protocol.events import EventDeriver
from lmres.rendezvous.protocol.groups import all_start_again, cleared, group_of, group_view
from lmres.rendezvous.protocol.joining import Joining
from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.peer_loss import PeerLossTracker
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import Commit, Wait
from lmres.rendezvous.protocol.planner.replicas import Decisions
from lmres.rendezvous.protocol.preemption_state import PreemptionState
from lmres.rendezvous.protocol.records import FEW_AGENTS, PLACES, Call, Formed, Keys, Member
from lmres.rendezvous.protocol.removal import RecordRemoval
from lmres.rendezvous.protocol.rounds import AgentSettings, Asked, End, Inputs, Order, Outcome, Requests
from lmres.rendezvous.protocol.store_cache import Displaced, StoreCache, StoreReset
from lmres.rendezvous.protocol.view import View
from lmres.scout.failures import traits_of
from lmres.scout.health.pairs import PairCheck
from lmres.store.api import Txn, TxnResult

READY_POLL_MS = 100
"""The reports of others do not wake an agent that is no decider."""
_VAULT = attrgetter("incarnation", "address", "port", "group")


@dataclass(slots=True)
class _Round:
    """What one round has found, for its ``Outcome``. ``due_ms``: the next round must come within this time."""

    orders: list[Order] = field(default_factory=list)
    alert: bool = False
    due_ms: int | None = None


class Agent:
    """The agent's memory between rounds, and the parts that own it. It has one owner and is not thread-safe.

    Args:
        settings: what does not change while the agent runs.
        new_incarnation: returns a new unique text.
        process_is_dead: returns whether a member's process has certainly ended. It can know this only for processes of
            the same host and boot, and returns False for others.
    """

    def __init__(
        self, settings: AgentSettings, new_incarnation: Callable[[], str], process_is_dead: Callable[[Member], bool]
    ) -> None:
        config = settings.config
        leases = LeaseTable(interval_ms=config.heartbeat_interval_ms, timeout_ms=config.heartbeat_timeout_ms)
        self.settings = settings
        self.cache = StoreCache(keys=settings.keys, me=settings.me, leases=leases)
        self.joining = Joining(self.cache, config, new_incarnation, process_is_dead, settings.may_follow_run)
        self.decider = Decider(settings, self.cache)
        self.peer_losses = PeerLossTracker()
        self.preemption = PreemptionState(cache=self.cache, ends_store=settings.ends_store)
        self.removal = RecordRemoval(cache=self.cache)
        self.event_deriver = EventDeriver(watched=settings.watched)
        self.end: End | None = None
        self.reason = "joining"
        self._round = _Round()
        self._left = False
        self._asked_freeze: int | None = None
        """The generation in which the last round has ordered the vault to freeze."""
        self._kept_group: int | None = None
        """The group whose snapshots this node's vault keeps."""
        self._charged_in = 0
        """The newest generation whose plan has charged this node. That plan may be removed before it trains again."""

    @property
    def keys(self) -> Keys:
        return self.cache.keys

    @property
    def view(self) -> View:
        return self.cache.view

    @property
    def me(self) -> Member:
        return self.cache.me

    @property
    def group(self) -> int | None:
        """In ``mode: quorum``, the group of this node. One without a slot stays with its last group, or else with the
        first, until another group takes it."""
        plan = self.view.newest_plan()
        if plan is None or not plan.generations:
            return self._kept_group
        held = group_of(self.view, self.me.node_id)
        if held is not None:
            return held
        return (self._kept_group or 0) % len(plan.generations)

    @property
    def own(self) -> View:
        return group_view(self.view, self.group)

    @property
    def generation(self) -> int:
        """The newest generation of this node's group. Any thread may read it."""
        plan = self.view.newest_plan()
        group = self._kept_group
        if plan is None or group is None or group >= len(plan.generations):
            return plan.generation if plan is not None else 0
        return plan.generations[group]

    # -- the round ----------------------------------------------------------------------------------------------------

    def round(self, inputs: Inputs) -> Generator[Txn, TxnResult, Outcome]:
        """Run one round. The driver may abandon it between any two requests."""
        self._round = _Round()
        self.decider.commit_in_ms = None
        self.decider.timing(None).begin(inputs.now_ms)
        if inputs.leave is not None:
            yield from self._leave(inputs, inputs.leave)
        elif self.end is None:
            try:
                yield from self._work(inputs)
            except StoreReset:
                self._finish(ExitCode.INFRASTRUCTURE_LOST, "the store has lost its records (was it restarted?)")
            except Displaced:
                self._displaced()
        return self._outcome(inputs)

    def _work(self, inputs: Inputs) -> Requests:
        cache = self.cache
        yield from cache.refresh(inputs)
        yield from self.removal.follow()
        for timing in self.decider.timings():
            timing.mark_evidence(inputs.now_ms)
        if cache.registered and self.view.gone(self.me.node_id) is not None:
            cache.registered = False
        if not cache.registered and inputs.notice is not None:
            self._finish(ExitCode.TRAINING_FAILED, inputs.notice.reason)
        elif not cache.registered:
            yield from self._join(inputs)
        if self.end is None and cache.registered:
            yield from self.preemption.tell(inputs, self._slot(), self.own.newest_plan())
            yield from self._report(inputs)
            if inputs.checked is not None and not cache.reads_reports:
                yield from cache.fetch([self.keys.of(PairCheck, *parts) for parts in inputs.checked.wanted])
            yield from self._take_back_pause(inputs)
            yield from self.cache.restore_lasting()
            yield from self._declare_lost(inputs)
            yield from self.cache.name_deciders()
            yield from self.joining.leave_if_too_many()
            self.end = self.end or self.joining.end
            yield from self._advance(inputs)
            yield from self._report_holdings(inputs)
            yield from self.removal.follow()
            yield from self._decide(inputs)
            self._follow(inputs)
            if self.joining.is_admitted:
                self.event_deriver.read(self.view, has_reports=cache.has_all_reports)
            yield from self.removal.remove()

    def _join(self, inputs: Inputs) -> Requests:
        yield from self.joining.attempt(inputs)
        self.reason = self.joining.reason
        self.end = self.joining.end
        if self.cache.registered:
            fields = {"address": self.me.address, "reason": "registered"}
            self.event_deriver.add(rounds.EventNote(event="agent_joined", fields=fields))
            yield from self.cache.catch_up()

    def _displaced(self) -> None:
        self.cache.registered = False
        member = self.view.member(self.me.node_id)
        if member is None or member.incarnation == self.me.incarnation:
            # An agent that was declared lost long ago has no registration any more. It joins again.
            if self.view.revision_of(records.Removed) <= self.view.revision_of(Member, self.me.node_id):
                self._finish(ExitCode.INFRASTRUCTURE_LOST, "the store has lost this agent's registration")
            return
        where = f"the agent with pid {member.pid} on host {member.host}"
        self._finish(ExitCode.BAD_CONFIGURATION, f"node_id {member.node_id!r} was taken over by {where}")

    # -- reporting ----------------------------------------------------------------------------------------------------

    def _report(self, inputs: Inputs) -> Requests:
        """Publish the facts of this host that the store does not have yet, in their order."""
        newest = self.own.generation
        for fact in inputs.facts:
            generation = getattr(fact, "generation", newest)
            is_void = generation != newest
            if PLACES[type(fact)].is_lasting:
                is_void = generation <= self.view.removed_generation and (
                    not generation or generation not in self.view.in_force
                )
            if isinstance(fact, records.Banned) and self.group is not None:
                fact = records.GroupBanned(step=fact.step, origin=fact.origin, reason=fact.reason, group=self.group)  # noqa: PLW2901
            if isinstance(fact, records.PeerLoss):
                has_report = self.view.get(records.PeerLoss, fact.node_id, self.me.node_id) is not None
                is_void = not self.view.is_live(fact.node_id, fact.incarnation) or (fact.back and not has_report)
            if not is_void and not (yield from self.cache.publish(self.cache.signed(fact))):
                return

    def _take_back_pause(self, inputs: Inputs) -> Requests:
        """Withdraw the report on paused workers when they run again, or the next plan would not wait for them.

        A report that they can not pause stays, because that holds for the whole generation.
        """
        known = self.view.get(records.Paused, self.own.generation, self.me.node_id)
        if known is None or known.problem or known.incarnation != self.me.incarnation:
            return
        if not any(isinstance(fact, records.Paused) for fact in inputs.facts):
            yield from self.cache.publish(replace(known, reach=0, step=None))

    def _report_holdings(self, inputs: Inputs) -> Requests:
        """Publish what the vault held when it was frozen in this generation.

        A report from before the group formed is published again if it is still needed. Otherwise it could be mistaken
        for what the new workers have captured. While a generation runs, an agent that joins reports only the address of
        its vault, so that other nodes can store copies there. An agent whose vault was restarted does the same.
        """
        generation = self.own.generation
        held = inputs.holdings
        started = inputs.workers_generation
        if not self.settings.checkpointing.enabled:
            return
        if held is None or held.group != self.group:
            known = self.view.get(Holdings, self.me.node_id)
            # Withdraw a report of this generation that was made before its workers started here.
            if known and known.incarnation == self.me.incarnation and known.generation == generation == started > 0:
                yield from self.cache.publish(replace(known, generation=0, copies=()))
            return
        record = self.cache.signed(held)
        if held.port:
            at = records.VaultAddress(
                node_id="", incarnation="", address=held.address, port=held.port, group=held.group
            )
            yield from self.cache.publish(self.cache.signed(at))
        if held.generation != generation:
            known = self.view.get(Holdings, self.me.node_id)
            if held.port and (known is None or _VAULT(known) != _VAULT(record)):
                yield from self.cache.publish(replace(record, generation=0, copies=()))
            return
        formed = self.own.revision_of(Formed, generation)
        if self.view.holds(record) and self.view.revision_of(Holdings, self.me.node_id) > formed:
            return
        if formed and self._asked_freeze != generation:
            return
        unformed = self.cache.view.unchanged(self.keys.of_record(_formed(self.group, generation)))
        yield from self.cache.write(self.cache.put(record), compares=(unformed,))

    def _declare_lost(self, inputs: Inputs) -> Requests:
        leases = self.cache.leases
        now_ms = inputs.now_ms
        self.peer_losses.observe(self.view, leases, now_ms)
        for member in self.cache.watched():
            if leases.is_over(member.node_id, now_ms):
                yield from self.cache.give_up_silent(member, now_ms)
            elif witnesses := self.peer_losses.find(self.view, leases, member, now_ms):
                yield from self.cache.give_up_silent(member, now_ms, witnesses)

    # -- moving on ----------------------------------------------------------------------------------------------------

    def _slot(self) -> int | None:
        """Return this node's slot within its group."""
        own = self.own
        me = self.me
        plan = own.newest_plan()
        if plan is None or plan.action == "stop" or not self.cache.registered:
            return None
        return own.derived(("slot", me.incarnation), lambda: plan.slot_of(me.node_id, me.incarnation))

    def _advance(self, inputs: Inputs) -> Requests:
        """Publish that this node is ready, that the group has formed, or that the local workers succeeded."""
        plan = self.own.newest_plan()
        slot = self._slot()
        me = self.me
        if plan is None or slot is None:
            return
        generation = plan.generation
        is_held = self.decider.timing(plan.group).is_pausing(plan, inputs.now_ms)
        is_held = is_held or (inputs.checked is not None and not inputs.checked.allows(plan))
        if inputs.waiting and not is_held and not inputs.workers_alive and inputs.workers_generation < generation:
            if plan.group is not None and not (yield from self._clear_epoch(plan)):
                return
            ready = records.Ready(
                generation=generation,
                node_id=me.node_id,
                incarnation=me.incarnation,
                address=me.address,
                master_port=inputs.master_port,
                restarts_left=inputs.restarts_left,
            )
            yield from self.cache.publish(ready)
        if slot == 0 and group_view(self.view, plan.group).formed(generation) is None:
            yield from self._say_formed(plan)
        if inputs.succeeded == generation:
            done = records.Done(
                generation=generation, node_id=me.node_id, incarnation=me.incarnation, step=inputs.lease.step
            )
            yield from self.cache.publish(replace(done, has_stopped_itself=inputs.has_stopped_itself or None))

    def _clear_epoch(self, newest: Plan) -> Asked:
        """Remove what the last workers of the groups that this plan starts have left. Return whether that is done."""
        view = self.view
        plan = self.view.get(Plan, newest.generation)
        parts = plan.parts if plan is not None else ()
        views = [group_view(view, part.group) for part in parts]
        groups = [own.group for own in views if own.generation == newest.generation and not own.formed(own.generation)]
        epoch = view.get(records.Epoch)
        changes = list[object]()
        if epoch is not None and (without := cleared(epoch, groups)) is not None:
            changes.append(without)
        is_together = newest.group in groups and (len(parts) > 1 or all_start_again(view))
        if is_together and view.get(records.Begun) == records.Begun(has_begun=True):
            changes.append(records.Begun(has_begun=False))  # all wait for each other, so the newest stored state counts
        return not changes or (yield from self.cache.compare_and_set(*changes))

    def _say_formed(self, plan: Plan) -> Requests:
        if not self.cache.reads_reports:  # slot 0 of a replica need not be a decider
            yield from self.cache.fetch(
                [self.keys.of(records.Ready, plan.generation, n.node_id) for n in plan.active[1:]]
            )
            self._round.due_ms = READY_POLL_MS
        ready = self.view.by_node(records.Ready, plan.generation)
        if any(n.node_id not in ready or ready[n.node_id].incarnation != n.incarnation for n in plan.active):
            return
        first = ready[plan.active[0].node_id]
        yield from self.cache.compare_and_set(_formed(plan.group, plan.generation, first.address, first.master_port))

    # -- deciding -----------------------------------------------------------------------------------------------------

    def _decide(self, inputs: Inputs) -> Requests:
        """Compute the decisions and act on them. An agent that is no decider does what the deciders ask for."""
        now_ms = inputs.now_ms
        decider = self.decider
        for timing in decider.timings():
            timing.mark_plan(now_ms)
        if self.cache.decider_index() is None:
            decider.obey(now_ms)
            call = self._own_call()
            part = self.own.newest_plan()
            if part and not call.freeze:
                state = f"generation {call.generation} is running"
            else:
                state = "waiting for a plan"
            self.reason = self._quarantine() or state
            is_asked = part is not None and self._slot() is not None and must_inspect(self.own, part, self.me, call)
            self._answer_call(inspect=is_asked, is_lister=False)
            return
        decisions = decider.decide(now_ms)
        of_run = decisions[None]
        needs_files = self.view.newest_plan() is None or (isinstance(of_run, Wait) and of_run.for_state)
        is_asked = any(self.me.node_id in decider.timing(group).awaited_reports for group in decisions)
        self._answer_call(inspect=is_asked, is_lister=needs_files and self.cache.decider_index() == 0)
        self._show(decisions)
        yield from decider.carry_out(decisions, now_ms, inputs.lease.clock_s)
        if decider.gave_up:
            self._finish(ExitCode.INFRASTRUCTURE_LOST, decider.gave_up)

    def _show(self, decisions: Decisions) -> None:
        """Note what a person must know first: that training has stopped, else that a group has trouble."""
        waits = [d for d in decisions.values() if isinstance(d, Wait)]
        alerts = [wait for wait in waits if wait.for_standby or wait.for_state]
        alerts += [wait for wait in waits if wait.needs_operator]
        of_run = decisions[None]
        mine = decisions.get(self.group)
        has_news = isinstance(mine, Commit) or (isinstance(mine, Wait) and not mine.is_steady and mine.reason)
        match alerts[0] if alerts else mine if has_news and isinstance(of_run, Wait) else of_run:
            case Wait(reason=reason):
                self.reason = reason
                self._round.alert = bool(alerts)
            case Commit(plan=plan):
                self.reason = f"deciding: {plan.reason}"

    def _own_call(self) -> Call:
        """Return what is asked of this node's group. A node without a slot turns to the group that takes it."""
        if self.settings.quorum is None:
            return self.decider.call
        parts = self.decider.call.parts
        takers = [call.group for call in parts if self.me.node_id in call.takes]
        self._kept_group = takers[0] if takers and self._kept_group not in takers else self.group
        wanted = (self.group, self.own.generation)
        return next((call for call in parts if (call.group, call.generation) == wanted), Call(generation=wanted[1]))

    def _answer_call(self, *, inspect: bool, is_lister: bool) -> None:
        """Turn the call into orders for this host. ``inspect``: it owes a report on its workers. ``is_lister``: its
        vault must read the files of all ranks, even in a large run."""
        call = self.decider.call
        own = self._own_call()
        quorum = self.settings.quorum
        orders = self._round.orders
        generation = own.generation
        lists_all = is_lister or not self.settings.config.is_large
        if quorum is not None:  # each replica has files of its own
            first = (*own.takes, *self.own.deciding_order(), "")[0]
            lists_all = quorum.replica_nodes <= FEW_AGENTS or first == self.me.node_id
        self._asked_freeze = generation if own.freeze else None
        orders.append(rounds.Freeze(generation=generation, lists_all=lists_all) if own.freeze else rounds.Thaw())
        if inspect:
            orders.append(rounds.InspectWorkers(generation=generation))
        if generation:
            step = call.target if call.pause else call.pause_at
            is_ahead = not call.pause and step is not None
            orders.append(rounds.Pause(generation=generation, step=step, ahead=is_ahead, beyond=call.beyond or 0))

    # -- following ----------------------------------------------------------------------------------------------------

    def _finish(self, code: ExitCode, reason: str) -> None:
        self.end = self.end or End(exit_code=int(code), reason=reason)

    def _follow(self, inputs: Inputs) -> None:
        """End this agent if the newest records require it."""
        me = self.me.node_id
        quarantine = self._quarantine()
        slot = self._slot()
        self.end = self.end or self.preemption.follow(inputs, slot, self.decider.call, self.own.newest_plan())
        self.reason = self.preemption.reason or self.reason
        if self.end is not None or self.view.is_over or slot is not None:
            return
        if plan := next((p for p in self._unseen_plans(inputs) if me in p.dismissed), None):
            code = plan.exit_code or int(ExitCode.TRAINING_FAILED)
            end = End(exit_code=code, reason=plan.dismissed[me], cause=plan.cause)
        elif quarantine and self.settings.recovery.quarantined == "exit":
            end = End(exit_code=int(ExitCode.QUARANTINED), reason=f"this node was quarantined: {quarantine}")
        else:
            return
        # If the store would end too, the run must save its state first. Replicas train on instead, so the agent stays.
        if not self.settings.ends_store:
            self.end = end
        elif self.settings.quorum is None:
            self.preemption.dismissal = self.preemption.dismissal or end.reason

    def _unseen_plans(self, inputs: Inputs) -> tuple[Plan, ...]:
        """Return the plans since the local workers started, if any have. A round may have missed one."""
        if not inputs.workers_generation:
            return ()
        return self.view.plans_after(inputs.workers_generation)

    def _quarantine(self) -> str | None:
        if self._slot() is None:
            return self.view.quarantine_reason(self.me.node_id)
        return None

    def _leave(self, inputs: Inputs, leave: rounds.Leave) -> Requests:
        """Leave the run. The last agent deletes the records of the run."""
        if not self._left:
            yield from self.joining.settle(inputs)
            if self.cache.registered:
                yield from self.cache.resign("left", leave.reason, planned=leave.planned)
            if self.joining.tried and not self.cache.deciders():
                yield from self.cache.read_registrations()
                if not self.view.live_members() and not self.view.unreadable_members():
                    yield from self.cache.clear()
            self._left = True
        self._finish(ExitCode.SUCCEEDED, leave.reason)

    # -- the outcome --------------------------------------------------------------------------------------------------

    def _outcome(self, inputs: Inputs) -> Outcome:
        self._kept_group = self.group
        plan = self.own.newest_plan()
        slot = self._slot()
        charges = [p.generation for p in self._unseen_plans(inputs) if self.me.node_id in p.charged]
        self._charged_in = max([self._charged_in, *charges])
        orders = [*self._round.orders, *([self.preemption.save] if self.preemption.save is not None else [])]
        if self.end is not None:  # an agent that ends only lets paused workers continue
            orders = [replace(order, step=None) for order in orders if isinstance(order, rounds.Pause)]
        return Outcome(
            standing=self._standing(),
            waiting_for=self.end.reason if self.end is not None else self.reason,
            next_ms=self._next_ms(inputs.now_ms),
            plan=plan if self.cache.registered else None,
            formed=self.own.formed(plan.generation) if plan is not None and slot is not None else None,
            slot=slot,
            group=self.group,
            charged=slot is not None and self._charged_in > inputs.workers_generation,
            alert=self._round.alert,
            end=self.end,
            orders=(*orders, *self._orders_for_workers(inputs)),
            notes=self.event_deriver.take(),
        )

    def _orders_for_workers(self, inputs: Inputs) -> tuple[Order, ...]:
        if self.end is not None and self.end.run_over and self.end.exit_code == 0:
            has_missed_it = inputs.succeeded != inputs.workers_generation and not inputs.waiting  # a broken replica
            if has_missed_it:
                return (rounds.StopWorkers(generation=inputs.workers_generation),)
            return (rounds.ShowSuccess(),)
        is_behind = inputs.workers_generation < (self.view if self._slot() is None else self.own).generation
        is_replaced = not self.cache.registered and not self._left
        if is_behind or self.end is not None or is_replaced:
            part = self.own.newest_plan()  # other replicas wait as long as a hung one lives
            holds_up = part is not None and part.group is not None and traits_of(part.failure_class).workers == "stuck"
            at_once = is_replaced or (holds_up and not self.end)
            return (rounds.StopWorkers(generation=inputs.workers_generation, at_once=at_once),)
        return ()

    def _standing(self) -> rounds.Standing:
        if self.end is not None or self.view.is_over:
            return "ended"
        if not self.cache.registered or not self.joining.is_admitted:
            return "joining"
        if self._slot() is not None:
            return "active"
        return "quarantined" if self._quarantine() else "standby"

    def _next_ms(self, now_ms: int) -> int:
        """Return the time until the next heartbeat, expiry of a lease or end of a wait, whichever is first."""
        leases = self.cache.leases
        members = self.cache.watched()
        due = (
            self.settings.config.heartbeat_interval_ms,
            leases.next_expiry_ms((m.node_id for m in members), now_ms),
            self.peer_losses.next_ms(self.view, leases, members, now_ms),
            self.decider.commit_in_ms,
            self._round.due_ms,
        )
        return max(1, min(ms for ms in due if ms is not None))


def _formed(group: int | None, generation: int, address: str = "", port: int = 0) -> Formed:
    if group is None:
        return Formed(generation=generation, master_address=address, master_port=port)
    return records.GroupFormed(generation=generation, group=group, master_address=address, master_port=port)
