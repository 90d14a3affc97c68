"""The control cycle of one agent: read the store, publish reports, detect lost members, decide, and follow the plan.

A control cycle is a generator that yields one store transaction at a time and receives its result. The driver, either a
thread with a real store or the simulator, may abandon the cycle between any two transactions. The agent remembers only
what the store has confirmed, and every write is a compare-and-set or idempotent, so an interrupted cycle can simply be
run again.

A cycle has no side effects on the node. It returns commands in a ``CycleOutcome`` (see ``control_cycle.py``).
"""

from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field, replace
from operator import attrgetter

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.rendezvous.protocol import control_cycle, cut_off, records, silent_hosts
from lmres.rendezvous.protocol.control_cycle import (
    AgentExit,
    AgentSettings,
    CycleInputs,
    CycleOutcome,
    NodeCommand,
    StoreAttempt,
    StoreRequests,
)
from lmres.rendezvous.protocol.decider import Decider, must_inspect
from lmres.rendezvous.protocol.events import EventDeriver, PendingEvent
from lmres.rendezvous.protocol.groups import group_of, group_view, records_before_start
from lmres.rendezvous.protocol.joining import RunJoiner, exit_for_ended_run
from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.peer_loss import PeerLossTracker, disconnected_nodes, has_safe_snapshot, is_undisturbed
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.replica_rules import Decisions
from lmres.rendezvous.protocol.preemption_state import PreemptionState
from lmres.rendezvous.protocol.records import (
    KEY_PATTERNS,
    MAX_SMALL_RUN_AGENTS,
    DeciderRequest,
    Formed,
    Member,
    RunKeys,
)
from lmres.rendezvous.protocol.removal import RecordPruner
from lmres.rendezvous.protocol.restoration import RunRestorer
from lmres.rendezvous.protocol.store_cache import RegistrationLost, StoreCache, StoreReset
from lmres.rendezvous.protocol.storeless import StorelessGroup, is_only_possible_group
from lmres.rendezvous.protocol.view import StoredRecord, StoreView
from lmres.scout.failures import failure_traits
from lmres.scout.health.pairs import PairCheck
from lmres.store.api import Txn, TxnResult

MIN_IDLE_CYCLES = 2
"""The number of equal idle cycles after which their outcome is reused. The first may still change the agent's state."""
READY_POLL_MS = 100
"""How often slot 0 polls for ``Ready`` records if it is not a decider. Reports wake up only the deciders."""
_vault_identity = attrgetter("incarnation", "address", "port", "group")


@dataclass(slots=True)
class _CycleState:
    """The results that one control cycle accumulates for its ``CycleOutcome``.

    Attributes:
        due_ms: An additional upper bound on the delay before the next cycle.
        is_steady: Whether this agent has run the planner, and the decision depends on no clock and no lease.
    """

    commands: list[NodeCommand] = field(default_factory=list)
    alert: bool = False
    needs_standby: bool = False
    due_ms: int | None = None
    is_steady: bool = False


@dataclass(frozen=True, slots=True)
class _IdleCycle:
    """A control cycle with a steady decision, in which no record changed.

    Attributes:
        version: The ``StoreView.version`` throughout the cycle.
        inputs: The cycle's inputs, without the clock and the lease.
    """

    version: object
    inputs: object
    outcome: CycleOutcome


_stable_inputs = attrgetter(*(name for name in CycleInputs.__dataclass_fields__ if name not in ("now_ms", "lease")))


class Agent:
    """The protocol state machine of one agent, advanced by ``run_cycle``. Not thread-safe.

    Args:
        settings: The agent's fixed settings.
        new_incarnation: Returns a new, unique incarnation id.
        process_is_dead: Returns whether a member's process has certainly exited. This can be known only for the same
            host and boot, so it returns False for all other members.
    """

    def __init__(
        self, settings: AgentSettings, new_incarnation: Callable[[], str], process_is_dead: Callable[[Member], bool]
    ) -> None:
        config = settings.config
        leases = LeaseTable(interval_ms=config.heartbeat_interval_ms, timeout_ms=config.heartbeat_timeout_ms)
        self.settings = settings
        self.cache = StoreCache(keys=settings.keys, me=settings.me, leases=leases)
        self.joiner = RunJoiner(self.cache, config, new_incarnation, process_is_dead, settings.may_overlap_previous_run)
        self.decider = Decider(settings, self.cache)
        self.peer_losses = PeerLossTracker()
        self.silences = silent_hosts.SilenceMeter(config.heartbeat_interval_ms)
        self.preemption = PreemptionState(cache=self.cache, store_exits_with_agent=settings.store_exits_with_agent)
        self.removal = RecordPruner(cache=self.cache)
        self.restorer = RunRestorer(self.cache, new_incarnation)
        self.storeless: StorelessGroup | None = None
        """What this agent knows of its group during an outage of the store. Other threads drive it."""
        self.event_deriver = EventDeriver(can_inspect_workers=settings.can_inspect_workers)
        self.pending_exit: AgentExit | None = None
        self.reason = "joining"
        self._cycle = _CycleState()
        self._idle_cycles: list[_IdleCycle] = []
        """The latest complete cycles, for as long as they were idle and equal."""
        self._has_left = False
        self._freeze_generation: int | None = None
        """The generation for which the latest cycle issued ``FreezeVault``, or None if it unfroze the vault."""
        self._vault_group: int | None = None
        """The group whose snapshots this node's vault keeps."""
        self._charged_generation = 0
        """The newest generation whose plan charged this node a restart. It is remembered here because that plan may be
        pruned before the node trains again.
        """

    @property
    def keys(self) -> RunKeys:
        return self.cache.keys

    @property
    def view(self) -> StoreView:
        return self.cache.view

    @property
    def me(self) -> Member:
        return self.cache.me

    @property
    def group(self) -> int | None:
        """This node's replica group in quorum mode, otherwise None.

        A node without a slot stays with its previous group, or with group 0, until another group claims it.
        """
        plan = self.view.newest_plan()
        if plan is None or not plan.generations:
            return self._vault_group
        assigned_group = group_of(self.view, self.me.node_id)
        if assigned_group is not None:
            return assigned_group
        return (self._vault_group or 0) % len(plan.generations)

    @property
    def group_records(self) -> StoreView:
        """The records of this node's replica group. In ``mode: restart``, this is the same as ``view``."""
        return group_view(self.view, self.group)

    @property
    def generation(self) -> int:
        """The newest generation of this node's group. Any thread may read it."""
        plan = self.view.newest_plan()
        group = self._vault_group
        if plan is None:
            return 0
        if group is None or group >= len(plan.generations):
            return plan.generation
        return plan.generations[group]

    # -- control cycle ------------------------------------------------------------------------------------------------

    def run_cycle(self, inputs: CycleInputs) -> Generator[Txn, TxnResult, CycleOutcome]:
        """Run one control cycle. The driver may abandon the generator between any two transactions.

        Args:
            inputs: The current state of the local node.

        Yields:
            Store transactions. The driver executes each transaction and sends its result back.

        Returns:
            The agent's status, the commands for the local node, and the events to emit.

        Raises:
            StoreReplaced: If a new store does not take the run yet. The driver retries, as in an outage.
            RunSuperseded: If the agent has nothing to add to a new store. The driver calls ``start_over``.
        """
        self._cycle = _CycleState()
        self.decider.commit_in_ms = None
        self.decider.timing(None).record_start(inputs.now_ms)

        version = self.view.version
        idle_cycles = self._idle_cycles
        self._idle_cycles = []  # stays empty if this cycle is abandoned

        if self.storeless is not None and (result := self.storeless.result()) is not None:
            self._finish_without_store(result)
        elif inputs.leave is not None:
            yield from self._leave(inputs, inputs.leave)
        elif self.pending_exit is None:
            try:
                if self.restorer.remembered is not None:
                    yield from self._rejoin(inputs)
                yield from self.cache.refresh(inputs)
                if len(idle_cycles) >= MIN_IDLE_CYCLES and self._would_repeat(idle_cycles[-1], inputs):
                    self._idle_cycles = idle_cycles
                    return idle_cycles[-1].outcome
                yield from self._run_protocol(inputs)
            except StoreReset:
                self._request_exit(
                    ExitCode.INFRASTRUCTURE_LOST,
                    "the store lost this run's records (was it restarted?); requeue the job",
                )
            except RegistrationLost:
                self._on_registration_lost()
            if self.restorer.is_superseded:  # whatever the cycle has made of that run's records
                self.start_over("agents that have outlived an earlier store have restored their run")

        outcome = self._build_outcome(inputs)
        is_exiting = inputs.notice is not None or outcome.end is not None
        if self._cycle.is_steady and self.view.version is version and self.joiner.is_admitted and not is_exiting:
            cycle = _IdleCycle(version, _stable_inputs(inputs), outcome)
            self._idle_cycles = [cycle, *(earlier for earlier in idle_cycles if earlier == cycle)][:MIN_IDLE_CYCLES]
        return outcome

    def _would_repeat(self, cycle: _IdleCycle, inputs: CycleInputs) -> bool:
        """Return whether the rest of this cycle, after its heartbeat, would only arrive at the outcome of ``cycle``."""
        if self.view.version is not cycle.version or _stable_inputs(inputs) != cycle.inputs:
            return False
        if next(self._lost_members(inputs.now_ms), None) is not None or self.cache.leases.cut_off_ms(inputs.now_ms):
            return False
        if self._due_timeouts(inputs.now_ms) is not None:
            return False
        return self._next_cycle_ms(inputs.now_ms) == cycle.outcome.next_cycle_ms

    def _rejoin(self, inputs: CycleInputs) -> StoreRequests:
        """Continue the run in a new store. Raises RunSuperseded if this agent has nothing to add to that store."""
        yield from self.restorer.rejoin(inputs)
        self.joiner.follow_to_new_store()
        self.decider = Decider(self.settings, self.cache)
        self.decider.timing(None).record_start(inputs.now_ms)
        self.peer_losses = PeerLossTracker()
        self.event_deriver.add(PendingEvent(event="store_rejoined", fields={}))

    def _finish_without_store(self, result: records.Finished) -> None:
        if self.view.finished is None:
            self.view.insert(records.Finished, self.keys.record_key(result), StoredRecord(result, 0, 0))
        self.pending_exit = self.pending_exit or exit_for_ended_run(self.view)

    def _follow_plan_without_store(self, now_ms: int) -> bool:
        """Make ``storeless`` that of the newest plan. Return False while a promise to the old group forbids that."""
        plan = self.view.newest_plan()
        group = self.storeless
        if plan is None:
            return True
        if group is None or (group.plan.plan_id, group.incarnation) != (plan.plan_id, self.me.incarnation):
            if group is not None and group.forbids(plan, self.me.incarnation, now_ms):
                return False
            group = StorelessGroup(plan, self.me.incarnation, self.cache.leases.timeout_ms)
        if not self.restorer.is_settling:
            is_fenced = self.settings.quorum is None
            group.is_only_group = is_fenced and is_only_possible_group(self.view, self.settings.recovery)
        short_timeout = silent_hosts.short_timeout(self.view)
        group.short_timeout_ms = short_timeout[0] if short_timeout is not None else None
        group.parent = self.view.member(group.parent_id or "") or group.parent
        self.storeless = group
        return True

    def _run_protocol(self, inputs: CycleInputs) -> StoreRequests:
        cache = self.cache
        if self.restorer.is_superseded:
            return
        yield from self.removal.sync_view()
        for timing in self.decider.timings():
            timing.record_evidence(inputs.now_ms)

        if cache.registered and self.view.gone(self.me.node_id) is not None:
            cache.registered = False
        if not cache.registered and inputs.notice is not None:
            self._request_exit(inputs.notice.exit_code, inputs.notice.reason)
        elif not cache.registered:
            yield from self._join(inputs)
        if self.pending_exit is not None or not cache.registered:
            return

        yield from self.preemption.publish(inputs, self._slot(), self.group_records.newest_plan())
        yield from self._publish_reports(inputs)
        if inputs.host_check is not None and not cache.reads_reports:
            yield from cache.fetch([self.keys.key(PairCheck, *parts) for parts in inputs.host_check.needed_pairs])
        yield from self._withdraw_pause_report(inputs)
        yield from cache.repair_immutable_records()

        if (timeouts := self._due_timeouts(inputs.now_ms)) is not None:
            yield from cache.compare_and_set(timeouts)
        yield from self._detect_lost_members(inputs)
        yield from cache.publish_first_deciders()
        yield from self.joiner.leave_if_too_many()
        if self.pending_exit is None:
            self.pending_exit = self.joiner.pending_exit

        yield from self.restorer.settle_if_due(inputs, self.settings.join_timeout_ms)
        if self.restorer.is_settling:
            self.reason = "a new store has answered; waiting for the run's other agents to join it"
        else:
            yield from self._publish_progress(inputs)
            yield from self._publish_inventory(inputs)
            yield from self.removal.sync_view()
            yield from self._decide(inputs)
            yield from self._await_cut_off_group(inputs.now_ms)
        yield from self.preemption.summarize_final_checkpoint()
        self._exit_if_required(inputs)

        if self.joiner.is_admitted:
            self.event_deriver.collect(self.view, has_reports=cache.has_all_reports)
        yield from self.removal.prune()

    def _await_cut_off_group(self, now_ms: int) -> StoreRequests:
        """Say that no training host is heard, and end the run after ``join_timeout``."""
        leases = self.cache.leases
        silence_ms = leases.cut_off_ms(now_ms)
        if silence_ms:
            self._cycle.is_steady = False
        if silence_ms < leases.timeout_ms or self.view.is_over:
            return
        self.reason = cut_off.describe_wait(leases)
        self._cycle.alert = True
        if silence_ms >= self.settings.join_timeout_ms:
            next_plan = self.keys.key(Plan, self.view.generation + 1)
            yield from self.cache.compare_and_set(cut_off.give_up(self.view, silence_ms), unless_changed=(next_plan,))

    def _join(self, inputs: CycleInputs) -> StoreRequests:
        yield from self.joiner.try_join(inputs)
        self.reason = self.joiner.reason
        self.pending_exit = self.joiner.pending_exit
        if self.cache.registered:
            self.restorer.on_registered()
            fields = {"address": self.me.address, "reason": "registered"}
            self.event_deriver.add(PendingEvent(event="agent_joined", fields=fields))
            yield from self.cache.catch_up()

    def _on_registration_lost(self) -> None:
        """Rejoin if the registration was pruned. Exit if the store lost it or another agent took the node id."""
        self.cache.registered = False
        member = self.view.member(self.me.node_id)
        if member is None or member.incarnation == self.me.incarnation:
            # The registration of an agent that was declared lost long ago is pruned. Such an agent rejoins.
            if self.view.revision_of(records.RemovedKeys) <= self.view.revision_of(Member, self.me.node_id):
                self._request_exit(
                    ExitCode.INFRASTRUCTURE_LOST, "the store lost this agent's registration; requeue the job"
                )
            return

        self._request_exit(
            ExitCode.INFRASTRUCTURE_LOST,
            f"node_id {member.node_id!r} was taken over by the agent with pid {member.pid} on host {member.host} "
            "while this agent was unreachable; the run continues without this agent",
        )

    # -- reporting ----------------------------------------------------------------------------------------------------

    def _publish_reports(self, inputs: CycleInputs) -> StoreRequests:
        """Publish, in order, this node's reports that the store does not have yet."""
        newest_generation = self.group_records.generation
        for report in inputs.reports:
            if self._is_obsolete(report, newest_generation):
                continue

            record = report
            if isinstance(report, records.Banned) and self.group is not None:
                record = records.GroupBanned(
                    step=report.step, origin=report.origin, reason=report.reason, group=self.group
                )
            published = yield from self.cache.publish(self.cache.with_identity(record))
            if not published:
                return

    def _is_obsolete(self, report: object, newest_generation: int) -> bool:
        """Return whether a report no longer applies and must not be published."""
        if isinstance(report, records.PeerLoss):
            if not self.view.is_live(report.node_id, report.incarnation):
                return True
            was_published = self.view.get(records.PeerLoss, report.node_id, self.me.node_id) is not None
            return report.back and not was_published

        if isinstance(report, records.CodeStaged):  # answers a request to the whole run, not to one replica group
            return report.generation != self.view.generation

        generation = getattr(report, "generation", newest_generation)
        if not KEY_PATTERNS[type(report)].outlives_generation:
            return generation != newest_generation
        if generation > self.view.removed_generation:
            return False
        return not generation or generation not in self.view.active_generations

    def _withdraw_pause_report(self, inputs: CycleInputs) -> StoreRequests:
        """Withdraw the ``Paused`` report once the workers run again, so that the next plan waits for a new pause.

        A report that the workers cannot pause is kept, because it applies to the whole generation.
        """
        published = self.view.get(records.Paused, self.group_records.generation, self.me.node_id)
        if published is None or published.problem or published.incarnation != self.me.incarnation:
            return
        if not any(isinstance(report, records.Paused) for report in inputs.reports):
            yield from self.cache.publish(replace(published, reach=0, step=None))

    def _publish_inventory(self, inputs: CycleInputs) -> StoreRequests:
        """Publish the inventory that the vault reported when it was frozen in this generation.

        An inventory that was published before the group formed is republished if it is still needed. The revision
        distinguishes a current inventory from one that predates the new workers' snapshots.

        An agent that joins a running generation, or whose vault was restarted, publishes only the vault's address, so
        that other nodes can send peer copies to it.
        """
        generation = self.group_records.generation
        inventory = inputs.inventory
        workers_generation = inputs.workers_generation
        if not self.settings.checkpointing.enabled:
            return

        if inventory is None or inventory.group != self.group:
            published = self.view.get(SnapshotInventory, self.me.node_id)
            if not published or published.incarnation != self.me.incarnation:
                return
            # Withdraw an inventory of this generation that predates the start of the local workers.
            if generation > 0 and published.generation == generation and workers_generation == generation:
                yield from self.cache.publish(replace(published, generation=0, copies=()))
            return

        record = self.cache.with_identity(inventory)
        if inventory.port:
            vault_address = records.VaultAddress(
                node_id="", incarnation="", address=inventory.address, port=inventory.port, group=inventory.group
            )
            yield from self.cache.publish(self.cache.with_identity(vault_address))

        if inventory.generation != generation:
            published = self.view.get(SnapshotInventory, self.me.node_id)
            if inventory.port and (published is None or _vault_identity(published) != _vault_identity(record)):
                yield from self.cache.publish(replace(record, generation=0, copies=()))
            return

        formed_revision = self.group_records.revision_of(Formed, generation)
        if self.view.has_record(record) and self.view.revision_of(SnapshotInventory, self.me.node_id) > formed_revision:
            return
        if formed_revision and self._freeze_generation != generation:
            return
        formed_key = self.keys.record_key(_make_formed_record(self.group, generation))
        yield from self.cache.write(self.cache.put_op(record), compares=(self.view.compare_unchanged(formed_key),))

    def _due_timeouts(self, now_ms: int) -> records.SilenceTimeouts | None:
        if not self.cache.has_all_leases or self.restorer.is_settling:
            return None
        has_replicas = self.settings.quorum is not None
        leases = self.cache.leases
        return silent_hosts.due_timeouts(self.view, leases, self.me.node_id, now_ms, has_replicas=has_replicas)

    def _detect_lost_members(self, inputs: CycleInputs) -> StoreRequests:
        """Declare each watched member lost whose lease has expired or whose death is confirmed by witnesses."""
        for member, witnesses in self._lost_members(inputs.now_ms):
            yield from self.cache.declare_silent_lost(member, inputs.now_ms, witnesses)

    def _lost_members(self, now_ms: int) -> Iterator[tuple[Member, tuple[str, ...]]]:
        """Yield each member that must be declared lost, with its witnesses."""
        leases = self.cache.leases
        self.peer_losses.observe(self.view, leases, now_ms)
        leases.disconnected = disconnected_nodes(self.view, leases)
        self.cache.update_spared()
        leases.allows_longer_timeouts = is_undisturbed(self.view) and not has_safe_snapshot(self.view, leases)
        for member in self.cache.watched_members():
            if leases.is_expired(member.node_id, now_ms):
                yield member, ()
            elif witnesses := self.peer_losses.witnesses_if_lost(self.view, leases, member, now_ms):
                yield member, witnesses

    # -- group formation ----------------------------------------------------------------------------------------------

    def _slot(self) -> int | None:
        """Return this node's slot within its group."""
        subview = self.group_records
        me = self.me
        plan = subview.newest_plan()
        if plan is None or plan.action == "stop" or not self.cache.registered:
            return None
        return subview.memoize(("slot", me.incarnation), lambda: plan.slot_of(me.node_id, me.incarnation))

    def _publish_progress(self, inputs: CycleInputs) -> StoreRequests:
        """Publish that this node is ready, that the group has formed, or that the local workers succeeded."""
        plan = self.group_records.newest_plan()
        slot = self._slot()
        me = self.me
        if plan is None or slot is None or self.view.awaited_update() is not None:
            return

        generation = plan.generation
        is_delayed = self.decider.timing(plan.group).is_start_delayed(plan, inputs.now_ms)
        is_delayed = is_delayed or not self._follow_plan_without_store(inputs.now_ms)
        if not is_delayed and inputs.host_check is not None:
            is_delayed = not inputs.host_check.allows(plan)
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
            yield from self._publish_formed(plan)

        if inputs.succeeded == generation:
            done = records.Done(
                generation=generation,
                node_id=me.node_id,
                incarnation=me.incarnation,
                step=inputs.lease.step,
                has_stopped_itself=inputs.has_stopped_itself or None,
            )
            yield from self.cache.publish(done)

    def _clear_epoch(self, group_plan: Plan) -> StoreAttempt:
        """Remove the previous workers of the replica groups that the plan starts from the membership epoch.

        Returns:
            Whether the epoch is now clear. False if a concurrent write made the update fail.
        """
        quorum = self.settings.quorum
        has_fixed_ranks = quorum is not None and quorum.world == "fixed"
        changes = records_before_start(self.view, group_plan, has_fixed_ranks=has_fixed_ranks)
        if not changes:
            return True
        return (yield from self.cache.compare_and_set(*changes))

    def _publish_formed(self, plan: Plan) -> StoreRequests:
        """Publish the master address once all active nodes of ``plan`` are ready. Only slot 0 calls this."""
        if not self.cache.reads_reports:  # slot 0 of a replica need not be a decider
            ready_keys = [self.keys.key(records.Ready, plan.generation, node.node_id) for node in plan.active[1:]]
            yield from self.cache.fetch(ready_keys)
            self._cycle.due_ms = READY_POLL_MS

        ready = self.view.by_node(records.Ready, plan.generation)
        for node in plan.active:
            if node.node_id not in ready or ready[node.node_id].incarnation != node.incarnation:
                return

        master = ready[plan.active[0].node_id]
        formed = _make_formed_record(plan.group, plan.generation, master.address, master.master_port)
        yield from self.cache.compare_and_set(formed)

    # -- deciding -----------------------------------------------------------------------------------------------------

    def _decide(self, inputs: CycleInputs) -> StoreRequests:
        """Run the planner and act on its decisions, or follow the deciders if this agent is not one of them."""
        now_ms = inputs.now_ms
        decider = self.decider
        for timing in decider.timings():
            timing.record_plan(now_ms)
        if self.cache.decider_index() is None:
            self._follow_deciders(now_ms)
            return

        decisions = decider.decide(now_ms)
        run_decision = decisions[None]
        self._cycle.is_steady = isinstance(run_decision, Wait) and run_decision.is_steady
        needs_files = self.view.newest_plan() is None or (isinstance(run_decision, Wait) and run_decision.for_state)
        should_inspect = any(self.me.node_id in decider.timing(group).pending_inspections for group in decisions)
        self._issue_commands(inspect=should_inspect, list_all_ranks=needs_files and self.cache.decider_index() == 0)
        self._update_status(decisions)

        reference_time_s = inputs.lease.clock_s
        if reference_time_s is not None:
            reference_time_s = round(reference_time_s - self.me.clock_offset_ms / 1000, 3)
        yield from decider.execute(decisions, now_ms, reference_time_s)
        if decider.join_failure:
            self._request_exit(ExitCode.INFRASTRUCTURE_LOST, decider.join_failure)

    def _follow_deciders(self, now_ms: int) -> None:
        """Act on the deciders' requests, on an agent that is not a decider."""
        self.decider.follow_deciders(now_ms)
        request = self._select_group_request()
        plan = self.group_records.newest_plan()
        if plan and not request.freeze:
            status = "training is running"
        else:
            status = "waiting for the agents' decision"
        self.reason = self._quarantine_reason() or status

        should_inspect = False
        if plan is not None and self._slot() is not None:
            should_inspect = must_inspect(self.group_records, plan, self.me, request)
        self._issue_commands(inspect=should_inspect, list_all_ranks=False)

    def _update_status(self, decisions: Decisions) -> None:
        """Set the status text from the most urgent decision: an alert, then this node's group, then the whole run."""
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
                self._cycle.alert = bool(alerts)
                self._cycle.needs_standby = shown.for_standby or shown.needs_operator
            case Commit(plan=plan):
                self.reason = f"deciding: {plan.reason}"

    def _select_group_request(self) -> DeciderRequest:
        """Return the deciders' request for this node's group, after switching to any group that claims the node."""
        if self.settings.quorum is None:
            return self.decider.request

        requests = self.decider.request.parts
        claiming_groups = [request.group for request in requests if self.me.node_id in request.takes]
        if claiming_groups and self._vault_group not in claiming_groups:
            self._vault_group = claiming_groups[0]
        else:
            self._vault_group = self.group

        group = self.group
        generation = self.group_records.generation
        for request in requests:
            if request.group == group and request.generation == generation:
                return request
        return DeciderRequest(generation=generation)

    def _issue_commands(self, *, inspect: bool, list_all_ranks: bool) -> None:
        """Translate the deciders' request into commands for the local node.

        Args:
            inspect: Whether this node must report on its workers.
            list_all_ranks: Whether the vault must scan the checkpoint files of all ranks, even in a large run.
        """
        run_request = self.decider.request
        group_request = self._select_group_request()
        quorum = self.settings.quorum
        commands = self._cycle.commands
        generation = group_request.generation

        if quorum is None:
            lists_all = list_all_ranks or not self.settings.config.is_large
        else:  # each replica group has separate checkpoint files
            node_ids = (*group_request.takes, *self.group_records.decider_order())
            first_node_id = next(iter(node_ids), "")
            lists_all = quorum.replica_nodes <= MAX_SMALL_RUN_AGENTS or first_node_id == self.me.node_id

        if group_request.freeze:
            self._freeze_generation = generation
            commands.append(control_cycle.FreezeVault(generation=generation, list_all_ranks=lists_all))
        else:
            self._freeze_generation = None
            commands.append(control_cycle.UnfreezeVault())

        if self.me.node_id in group_request.evicted:
            commands.append(control_cycle.EvictWorkers(generation=self.group_records.generation))

        if inspect:
            commands.append(control_cycle.InspectWorkers(generation=generation))

        if generation:
            step = run_request.target if run_request.pause else run_request.pause_at
            is_ahead = not run_request.pause and step is not None
            commands.append(
                control_cycle.PauseWorkers(
                    generation=generation, step=step, is_scheduled=is_ahead, extra_steps=run_request.beyond or 0
                )
            )

    # -- exiting ------------------------------------------------------------------------------------------------------

    def start_over(self, reason: str) -> None:
        """Give this run up without leaving it, because the store serves another. Call after RunSuperseded."""
        self.pending_exit = AgentExit(exit_code=int(ExitCode.INFRASTRUCTURE_LOST), reason=reason, starts_over=True)

    def _request_exit(self, code: ExitCode, reason: str) -> None:
        if self.pending_exit is None:
            self.pending_exit = AgentExit(exit_code=int(code), reason=reason)

    def _exit_if_required(self, inputs: CycleInputs) -> None:
        """Request an exit if the run has ended, or if a preemption, dismissal or quarantine requires it."""
        node_id = self.me.node_id
        quarantine_reason = self._quarantine_reason()
        slot = self._slot()
        if self.pending_exit is None:
            self.pending_exit = self.preemption.check_exit(
                inputs, slot, self.decider.request, self.group_records.newest_plan()
            )
        if self.preemption.reason:
            self.reason = self.preemption.reason
        if self.pending_exit is not None or self.view.is_over or slot is not None:
            return

        dismissing_plans = (plan for plan in self._plans_since_worker_start(inputs) if node_id in plan.dismissed)
        plan = next(dismissing_plans, None)
        if plan is not None:
            exit_code = plan.exit_code or int(ExitCode.TRAINING_FAILED)
            end = AgentExit(exit_code=exit_code, reason=plan.dismissed[node_id], cause=plan.cause)
        elif quarantine_reason and self.settings.recovery.quarantined == "exit":
            end = AgentExit(
                exit_code=int(ExitCode.QUARANTINED), reason=f"this node was quarantined: {quarantine_reason}"
            )
        else:
            return

        # If the store would exit with this agent, the run must save its state first. In quorum mode, the agent
        # stays instead, so that the other replicas can keep training.
        if not self.settings.store_exits_with_agent:
            self.pending_exit = end
        elif self.settings.quorum is None and not self.preemption.dismissal_reason:
            self.preemption.dismissal_reason = end.reason

    def _plans_since_worker_start(self, inputs: CycleInputs) -> tuple[Plan, ...]:
        """Return the plans that are newer than the local workers, or nothing if no workers were started.

        The newest plan alone is not enough, because several plans may be committed between two cycles.
        """
        if not inputs.workers_generation:
            return ()
        return self.view.plans_after(inputs.workers_generation)

    def _quarantine_reason(self) -> str | None:
        if self._slot() is None:
            return self.view.quarantine_reason(self.me.node_id)
        return None

    def _leave(self, inputs: CycleInputs, leave: control_cycle.LeaveRun) -> StoreRequests:
        """Leave the run. The last agent deletes the records of the run."""
        # The registration of an agent that starts over, or that has not joined a new store, is gone with its run.
        is_member = self.restorer.remembered is None and not (self.pending_exit and self.pending_exit.starts_over)
        if is_member and not self._has_left:
            yield from self.joiner.resolve_registration(inputs)
            if self.cache.registered:
                yield from self.cache.deregister("left", leave.reason, planned=leave.planned)
            if self.joiner.registration_sent and (yield from self.cache.may_be_last()):
                yield from self.cache.read_registrations()
                if not self.view.live_members() and not self.view.unreadable_members():
                    yield from self.cache.delete_run()
            self._has_left = True
        self._request_exit(ExitCode.SUCCEEDED, leave.reason)

    # -- the outcome --------------------------------------------------------------------------------------------------

    def _build_outcome(self, inputs: CycleInputs) -> CycleOutcome:
        self._vault_group = self.group
        if self.pending_exit is not None and self.pending_exit.starts_over:  # the view may be a mix of two runs
            stop = control_cycle.StopWorkers(generation=inputs.workers_generation, skip_grace=True)
            end = self.pending_exit
            return CycleOutcome(status="ended", waiting_for=end.reason, next_cycle_ms=1000, end=end, commands=(stop,))

        if self.pending_exit is None:
            self._follow_plan_without_store(inputs.now_ms)
        plan = self.group_records.newest_plan()
        slot = self._slot()
        charged_generations = [
            newer.generation for newer in self._plans_since_worker_start(inputs) if self.me.node_id in newer.charged
        ]
        self._charged_generation = max([self._charged_generation, *charged_generations])

        formed = None
        if plan is not None and slot is not None:
            formed = self.group_records.formed(plan.generation)

        commands = list(self._cycle.commands)
        if self.preemption.save_command is not None:
            commands.append(self.preemption.save_command)
        if self.pending_exit is not None:  # an exiting agent keeps only the command that unpauses its workers
            commands = [
                replace(command, step=None) for command in commands if isinstance(command, control_cycle.PauseWorkers)
            ]

        return CycleOutcome(
            status=self._status(),
            waiting_for=self.pending_exit.reason if self.pending_exit is not None else self.reason,
            next_cycle_ms=self._next_cycle_ms(inputs.now_ms),
            plan=plan if self.cache.registered else None,
            formed=formed,
            slot=slot,
            group=self.group,
            uses_restart=slot is not None and self._charged_generation > inputs.workers_generation,
            alert=self._cycle.alert,
            needs_standby=self._cycle.needs_standby,
            quorum_history=self.view.get(records.QuorumHistory),
            end=self.pending_exit,
            commands=(*commands, *self._worker_commands(inputs)),
            events=self.event_deriver.pop_events(),
        )

    def _worker_commands(self, inputs: CycleInputs) -> tuple[NodeCommand, ...]:
        """Return the command that stops the local workers or reports their success, if either is due."""
        if self.pending_exit is not None and self.pending_exit.run_over and self.pending_exit.exit_code == 0:
            if inputs.succeeded != inputs.workers_generation and not inputs.waiting:  # this replica did not finish
                return (control_cycle.StopWorkers(generation=inputs.workers_generation),)
            return (control_cycle.ReportSuccess(),)

        if self._slot() is None:
            newest_generation = self.view.generation
        else:
            newest_generation = self.group_records.generation
        is_outdated = inputs.workers_generation < newest_generation or self.view.awaited_update() is not None
        is_replaced = not self.cache.registered and not self._has_left
        if not is_outdated and not is_replaced and self.pending_exit is None:
            return ()

        plan = self.group_records.newest_plan()
        blocks_other_replicas = False
        if plan is not None and plan.group is not None:  # a hung replica blocks the other replicas until it exits
            blocks_other_replicas = failure_traits(plan.failure_class).worker_state == "stuck"
        skip_grace = is_replaced or (blocks_other_replicas and self.pending_exit is None)
        return (control_cycle.StopWorkers(generation=inputs.workers_generation, skip_grace=skip_grace),)

    def _status(self) -> control_cycle.AgentStatus:
        if self.pending_exit is not None or self.view.is_over:
            return "ended"
        if not self.cache.registered or not self.joiner.is_admitted:
            return "joining"
        if self._slot() is not None:
            return "active"
        if self._quarantine_reason():
            return "quarantined"
        return "standby"

    def _next_cycle_ms(self, now_ms: int) -> int:
        """Return the time until the next heartbeat, lease expiry or other deadline, whichever comes first."""
        leases = self.cache.leases
        members = self.cache.watched_members()
        delays_ms = (
            self.settings.config.heartbeat_interval_ms,
            leases.next_expiry_ms((member.node_id for member in members), now_ms),
            self.peer_losses.next_check_ms(self.view, leases, members, now_ms),
            self.decider.commit_in_ms,
            self._cycle.due_ms,
        )
        return max(1, min(delay_ms for delay_ms in delays_ms if delay_ms is not None))


def _make_formed_record(group: int | None, generation: int, address: str = "", port: int = 0) -> Formed:
    """Build the ``Formed`` record of a generation, or a ``GroupFormed`` record in quorum mode.

    Args:
        group: The replica group, or None in ``mode: restart``.
        generation: The generation whose worker group has formed.
        address: The master address. May be omitted if only the record's key is needed.
        port: The master port. May be omitted likewise.
    """
    if group is None:
        return Formed(generation=generation, master_address=address, master_port=port)
    return records.GroupFormed(generation=generation, group=group, master_address=address, master_port=port)
