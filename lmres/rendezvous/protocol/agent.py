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
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, Wait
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
        assigned_group = group_of(self.view, self.me.node_id)
        if assigned_group is not None:
            return assigned_group
        return (self._kept_group or 0) % len(plan.generations)

    @property
    def own(self) -> View:
        return group_view(self.view, self.group)

    @property
    def generation(self) -> int:
        """The newest generation of this node's group. Any thread may read it."""
        plan = self.view.newest_plan()
        group = self._kept_group
        if plan is None:
            return 0
        if group is None or group >= len(plan.generations):
            return plan.generation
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
                self._finish(
                    ExitCode.INFRASTRUCTURE_LOST,
                    "the store lost this run's records (was it restarted?); requeue the job",
                )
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
        if self.end is not None or not cache.registered:
            return

        yield from self.preemption.tell(inputs, self._slot(), self.own.newest_plan())
        yield from self._report(inputs)
        if inputs.checked is not None and not cache.reads_reports:
            yield from cache.fetch([self.keys.of(PairCheck, *parts) for parts in inputs.checked.wanted])
        yield from self._take_back_pause(inputs)
        yield from cache.restore_lasting()

        yield from self._declare_lost(inputs)
        yield from cache.name_deciders()
        yield from self.joining.leave_if_too_many()
        if self.end is None:
            self.end = self.joining.end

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
                self._finish(ExitCode.INFRASTRUCTURE_LOST, "the store lost this agent's registration; requeue the job")
            return

        self._finish(
            ExitCode.BAD_CONFIGURATION,
            f"node_id {member.node_id!r} was taken over by the agent with pid {member.pid} on host {member.host}; "
            "each agent needs a unique node_id",
        )

    # -- reporting ----------------------------------------------------------------------------------------------------

    def _report(self, inputs: Inputs) -> Requests:
        """Publish the facts of this host that the store does not have yet, in their order."""
        newest_generation = self.own.generation
        for report in inputs.facts:
            if self._is_obsolete(report, newest_generation):
                continue

            record = report
            if isinstance(report, records.Banned) and self.group is not None:
                record = records.GroupBanned(
                    step=report.step, origin=report.origin, reason=report.reason, group=self.group
                )
            published = yield from self.cache.publish(self.cache.signed(record))
            if not published:
                return

    def _is_obsolete(self, report: object, newest_generation: int) -> bool:
        """Return whether a report no longer applies and must not be published."""
        if isinstance(report, records.PeerLoss):
            if not self.view.is_live(report.node_id, report.incarnation):
                return True
            was_published = self.view.get(records.PeerLoss, report.node_id, self.me.node_id) is not None
            return report.back and not was_published

        generation = getattr(report, "generation", newest_generation)
        if not PLACES[type(report)].is_lasting:
            return generation != newest_generation
        if generation > self.view.removed_generation:
            return False
        return not generation or generation not in self.view.in_force

    def _take_back_pause(self, inputs: Inputs) -> Requests:
        """Withdraw the report on paused workers when they run again, or the next plan would not wait for them.

        A report that they can not pause stays, because that holds for the whole generation.
        """
        published = self.view.get(records.Paused, self.own.generation, self.me.node_id)
        if published is None or published.problem or published.incarnation != self.me.incarnation:
            return
        if not any(isinstance(report, records.Paused) for report in inputs.facts):
            yield from self.cache.publish(replace(published, reach=0, step=None))

    def _report_holdings(self, inputs: Inputs) -> Requests:
        """Publish what the vault held when it was frozen in this generation.

        A report from before the group formed is published again if it is still needed. Otherwise it could be mistaken
        for what the new workers have captured. While a generation runs, an agent that joins reports only the address of
        its vault, so that other nodes can store copies there. An agent whose vault was restarted does the same.
        """
        generation = self.own.generation
        inventory = inputs.holdings
        workers_generation = inputs.workers_generation
        if not self.settings.checkpointing.enabled:
            return

        if inventory is None or inventory.group != self.group:
            published = self.view.get(Holdings, self.me.node_id)
            if not published or published.incarnation != self.me.incarnation:
                return
            # Withdraw a report of this generation that was made before its workers started here.
            if generation > 0 and published.generation == generation and workers_generation == generation:
                yield from self.cache.publish(replace(published, generation=0, copies=()))
            return

        record = self.cache.signed(inventory)
        if inventory.port:
            vault_address = records.VaultAddress(
                node_id="", incarnation="", address=inventory.address, port=inventory.port, group=inventory.group
            )
            yield from self.cache.publish(self.cache.signed(vault_address))

        if inventory.generation != generation:
            published = self.view.get(Holdings, self.me.node_id)
            if inventory.port and (published is None or _VAULT(published) != _VAULT(record)):
                yield from self.cache.publish(replace(record, generation=0, copies=()))
            return

        formed_revision = self.own.revision_of(Formed, generation)
        if self.view.holds(record) and self.view.revision_of(Holdings, self.me.node_id) > formed_revision:
            return
        if formed_revision and self._asked_freeze != generation:
            return
        formed_key = self.keys.of_record(_formed(self.group, generation))
        yield from self.cache.write(self.cache.put(record), compares=(self.view.unchanged(formed_key),))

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
        subview = self.own
        me = self.me
        plan = subview.newest_plan()
        if plan is None or plan.action == "stop" or not self.cache.registered:
            return None
        return subview.derived(("slot", me.incarnation), lambda: plan.slot_of(me.node_id, me.incarnation))

    def _advance(self, inputs: Inputs) -> Requests:
        """Publish that this node is ready, that the group has formed, or that the local workers succeeded."""
        plan = self.own.newest_plan()
        slot = self._slot()
        me = self.me
        if plan is None or slot is None:
            return

        generation = plan.generation
        is_delayed = self.decider.timing(plan.group).is_pausing(plan, inputs.now_ms)
        if not is_delayed and inputs.checked is not None:
            is_delayed = not inputs.checked.allows(plan)
        needs_new_workers = not inputs.workers_alive and inputs.workers_generation < generation
        if inputs.waiting and needs_new_workers and not is_delayed:
            if plan.group is not None:
                epoch_cleared = yield from self._clear_epoch(plan)
                if not epoch_cleared:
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
                generation=generation,
                node_id=me.node_id,
                incarnation=me.incarnation,
                step=inputs.lease.step,
                has_stopped_itself=inputs.has_stopped_itself or None,
            )
            yield from self.cache.publish(done)

    def _clear_epoch(self, newest: Plan) -> Asked:
        """Remove what the last workers of the groups that this plan starts have left. Return whether that is done."""
        view = self.view
        plan = view.get(Plan, newest.generation)
        parts = plan.parts if plan is not None else ()
        starting_groups = []
        for part in parts:
            subview = group_view(view, part.group)
            if subview.generation == newest.generation and not subview.formed(subview.generation):
                starting_groups.append(subview.group)

        changes: list[object] = []
        epoch = view.get(records.Epoch)
        if epoch is not None:
            next_epoch = cleared(epoch, starting_groups)
            if next_epoch is not None:
                changes.append(next_epoch)

        all_start_together = newest.group in starting_groups and (len(parts) > 1 or all_start_again(view))
        if all_start_together and view.get(records.Begun) == records.Begun(has_begun=True):
            changes.append(records.Begun(has_begun=False))  # all wait for each other, so the newest stored state counts

        if not changes:
            return True
        return (yield from self.cache.compare_and_set(*changes))

    def _say_formed(self, plan: Plan) -> Requests:
        if not self.cache.reads_reports:  # slot 0 of a replica need not be a decider
            ready_keys = [self.keys.of(records.Ready, plan.generation, node.node_id) for node in plan.active[1:]]
            yield from self.cache.fetch(ready_keys)
            self._round.due_ms = READY_POLL_MS

        ready = self.view.by_node(records.Ready, plan.generation)
        for node in plan.active:
            if node.node_id not in ready or ready[node.node_id].incarnation != node.incarnation:
                return

        master = ready[plan.active[0].node_id]
        formed = _formed(plan.group, plan.generation, master.address, master.master_port)
        yield from self.cache.compare_and_set(formed)

    # -- deciding -----------------------------------------------------------------------------------------------------

    def _decide(self, inputs: Inputs) -> Requests:
        """Compute the decisions and act on them. An agent that is no decider does what the deciders ask for."""
        now_ms = inputs.now_ms
        decider = self.decider
        for timing in decider.timings():
            timing.mark_plan(now_ms)
        if self.cache.decider_index() is None:
            self._follow_deciders(now_ms)
            return

        decisions = decider.decide(now_ms)
        run_decision = decisions[None]
        needs_files = self.view.newest_plan() is None or (isinstance(run_decision, Wait) and run_decision.for_state)
        should_inspect = any(self.me.node_id in decider.timing(group).awaited_reports for group in decisions)
        self._answer_call(inspect=should_inspect, is_lister=needs_files and self.cache.decider_index() == 0)
        self._show(decisions)

        yield from decider.carry_out(decisions, now_ms, inputs.lease.clock_s)
        if decider.gave_up:
            self._finish(ExitCode.INFRASTRUCTURE_LOST, decider.gave_up)

    def _follow_deciders(self, now_ms: int) -> None:
        """Act on the deciders' requests, on an agent that is not a decider."""
        self.decider.obey(now_ms)
        request = self._own_call()
        plan = self.own.newest_plan()
        if plan and not request.freeze:
            status = f"generation {request.generation} is running"
        else:
            status = "waiting for a plan"
        self.reason = self._quarantine() or status

        should_inspect = False
        if plan is not None and self._slot() is not None:
            should_inspect = must_inspect(self.own, plan, self.me, request)
        self._answer_call(inspect=should_inspect, is_lister=False)

    def _show(self, decisions: Decisions) -> None:
        """Note what a person must know first: that training has stopped, else that a group has trouble."""
        waits = [decision for decision in decisions.values() if isinstance(decision, Wait)]
        alerts = [wait for wait in waits if wait.for_standby or wait.for_state]
        alerts += [wait for wait in waits if wait.needs_operator]

        run_decision = decisions[None]
        group_decision = decisions.get(self.group)
        if isinstance(group_decision, Wait):
            group_has_update = not group_decision.is_steady and bool(group_decision.reason)
        else:
            group_has_update = isinstance(group_decision, Commit)

        if alerts:
            shown: Decision | None = alerts[0]
        elif group_has_update and isinstance(run_decision, Wait):
            shown = group_decision
        else:
            shown = run_decision

        match shown:
            case Wait(reason=reason):
                self.reason = reason
                self._round.alert = bool(alerts)
            case Commit(plan=plan):
                self.reason = f"deciding: {plan.reason}"

    def _own_call(self) -> Call:
        """Return what is asked of this node's group. A node without a slot turns to the group that takes it."""
        if self.settings.quorum is None:
            return self.decider.call

        requests = self.decider.call.parts
        claiming_groups = [request.group for request in requests if self.me.node_id in request.takes]
        if claiming_groups and self._kept_group not in claiming_groups:
            self._kept_group = claiming_groups[0]
        else:
            self._kept_group = self.group

        group = self.group
        generation = self.own.generation
        for request in requests:
            if request.group == group and request.generation == generation:
                return request
        return Call(generation=generation)

    def _answer_call(self, *, inspect: bool, is_lister: bool) -> None:
        """Turn the call into orders for this host. ``inspect``: it owes a report on its workers. ``is_lister``: its
        vault must read the files of all ranks, even in a large run."""
        run_request = self.decider.call
        group_request = self._own_call()
        quorum = self.settings.quorum
        commands = self._round.orders
        generation = group_request.generation

        if quorum is None:
            lists_all = is_lister or not self.settings.config.is_large
        else:  # each replica has files of its own
            node_ids = (*group_request.takes, *self.own.deciding_order())
            first_node_id = next(iter(node_ids), "")
            lists_all = quorum.replica_nodes <= FEW_AGENTS or first_node_id == self.me.node_id

        if group_request.freeze:
            self._asked_freeze = generation
            commands.append(rounds.Freeze(generation=generation, lists_all=lists_all))
        else:
            self._asked_freeze = None
            commands.append(rounds.Thaw())

        if inspect:
            commands.append(rounds.InspectWorkers(generation=generation))

        if generation:
            step = run_request.target if run_request.pause else run_request.pause_at
            is_ahead = not run_request.pause and step is not None
            commands.append(
                rounds.Pause(generation=generation, step=step, ahead=is_ahead, beyond=run_request.beyond or 0)
            )

    # -- following ----------------------------------------------------------------------------------------------------

    def _finish(self, code: ExitCode, reason: str) -> None:
        if self.end is None:
            self.end = End(exit_code=int(code), reason=reason)

    def _follow(self, inputs: Inputs) -> None:
        """End this agent if the newest records require it."""
        node_id = self.me.node_id
        quarantine_reason = self._quarantine()
        slot = self._slot()
        if self.end is None:
            self.end = self.preemption.follow(inputs, slot, self.decider.call, self.own.newest_plan())
        if self.preemption.reason:
            self.reason = self.preemption.reason
        if self.end is not None or self.view.is_over or slot is not None:
            return

        dismissing_plans = (plan for plan in self._unseen_plans(inputs) if node_id in plan.dismissed)
        plan = next(dismissing_plans, None)
        if plan is not None:
            exit_code = plan.exit_code or int(ExitCode.TRAINING_FAILED)
            end = End(exit_code=exit_code, reason=plan.dismissed[node_id], cause=plan.cause)
        elif quarantine_reason and self.settings.recovery.quarantined == "exit":
            end = End(exit_code=int(ExitCode.QUARANTINED), reason=f"this node was quarantined: {quarantine_reason}")
        else:
            return

        # If the store would end too, the run must save its state first. Replicas train on instead, so the agent stays.
        if not self.settings.ends_store:
            self.end = end
        elif self.settings.quorum is None and not self.preemption.dismissal:
            self.preemption.dismissal = end.reason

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
        charged_generations = [
            newer.generation for newer in self._unseen_plans(inputs) if self.me.node_id in newer.charged
        ]
        self._charged_in = max([self._charged_in, *charged_generations])

        formed = None
        if plan is not None and slot is not None:
            formed = self.own.formed(plan.generation)

        commands = list(self._round.orders)
        if self.preemption.save is not None:
            commands.append(self.preemption.save)
        if self.end is not None:  # an agent that ends only lets paused workers continue
            commands = [replace(command, step=None) for command in commands if isinstance(command, rounds.Pause)]

        return Outcome(
            standing=self._standing(),
            waiting_for=self.end.reason if self.end is not None else self.reason,
            next_ms=self._next_ms(inputs.now_ms),
            plan=plan if self.cache.registered else None,
            formed=formed,
            slot=slot,
            group=self.group,
            charged=slot is not None and self._charged_in > inputs.workers_generation,
            alert=self._round.alert,
            end=self.end,
            orders=(*commands, *self._orders_for_workers(inputs)),
            notes=self.event_deriver.take(),
        )

    def _orders_for_workers(self, inputs: Inputs) -> tuple[Order, ...]:
        if self.end is not None and self.end.run_over and self.end.exit_code == 0:
            if inputs.succeeded != inputs.workers_generation and not inputs.waiting:  # a broken replica
                return (rounds.StopWorkers(generation=inputs.workers_generation),)
            return (rounds.ShowSuccess(),)

        if self._slot() is None:
            newest_generation = self.view.generation
        else:
            newest_generation = self.own.generation
        is_outdated = inputs.workers_generation < newest_generation
        is_replaced = not self.cache.registered and not self._left
        if not is_outdated and not is_replaced and self.end is None:
            return ()

        plan = self.own.newest_plan()
        blocks_other_replicas = False
        if plan is not None and plan.group is not None:  # other replicas wait as long as a hung one lives
            blocks_other_replicas = traits_of(plan.failure_class).workers == "stuck"
        skip_grace = is_replaced or (blocks_other_replicas and self.end is None)
        return (rounds.StopWorkers(generation=inputs.workers_generation, at_once=skip_grace),)

    def _standing(self) -> rounds.Standing:
        if self.end is not None or self.view.is_over:
            return "ended"
        if not self.cache.registered or not self.joining.is_admitted:
            return "joining"
        if self._slot() is not None:
            return "active"
        if self._quarantine():
            return "quarantined"
        return "standby"

    def _next_ms(self, now_ms: int) -> int:
        """Return the time until the next heartbeat, expiry of a lease or end of a wait, whichever is first."""
        leases = self.cache.leases
        members = self.cache.watched()
        delays_ms = (
            self.settings.config.heartbeat_interval_ms,
            leases.next_expiry_ms((member.node_id for member in members), now_ms),
            self.peer_losses.next_ms(self.view, leases, members, now_ms),
            self.decider.commit_in_ms,
            self._round.due_ms,
        )
        return max(1, min(delay_ms for delay_ms in delays_ms if delay_ms is not None))


def _formed(group: int | None, generation: int, address: str = "", port: int = 0) -> Formed:
    if group is None:
        return Formed(generation=generation, master_address=address, master_port=port)
    return records.GroupFormed(generation=generation, group=group, master_address=address, master_port=port)
