"""Register an agent with a run: check its configuration, claim its node id, and enforce the maximum number of nodes.

Each control cycle makes one attempt, under these rules:

- A node id is free if it is not registered, if the registered process is certainly dead, or if its lease has expired.
  If the current owner sends a heartbeat instead, the new agent is refused.
- If there are more live agents than the maximum, the latest agent is refused, but only after the earlier agents have
  each sent a heartbeat. Until then, it may still be needed.
- The records of a run that has ended or has a different configuration are deleted if none of its agents is alive.
- An agent that was declared lost rejoins under a new incarnation, but never joins a different run with the same id.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import takewhile

from lmres.errors import ExitCode
from lmres.policy.schema import diff_policies
from lmres.rendezvous.protocol.control_cycle import AgentExit, CycleInputs, StoreAttempt, StoreRequests
from lmres.rendezvous.protocol.planner.preemption import was_preempted, with_checkpoint_result
from lmres.rendezvous.protocol.quorum_history import count_final_steps, describe_steps
from lmres.rendezvous.protocol.records import HostHealth, Member, Refused, RegistrationFence, RunConfig
from lmres.rendezvous.protocol.store_cache import StoreCache
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import pluralize


@dataclass(slots=True)
class RunJoiner:
    """Registers an agent with a run, over as many control cycles as necessary.

    Attributes:
        config: The run configuration that this agent was launched with.
        new_incarnation: See ``Agent``.
        process_is_dead: See ``Agent``.
        may_overlap_previous_run: See ``AgentSettings``.
        reason: A description of what the agent is waiting for.
        pending_exit: Set if the agent cannot join and must exit.
        run_revision: The revision at which the joined run's ``RunConfig`` was created, or 0 before the agent first
            joins.
        registration_sent: Whether the agent has ever sent a registration, confirmed or not.
    """

    cache: StoreCache
    config: RunConfig
    new_incarnation: Callable[[], str]
    process_is_dead: Callable[[Member], bool]
    may_overlap_previous_run: bool = False
    reason: str = "joining"
    pending_exit: AgentExit | None = None
    run_revision: int = 0
    registration_sent: bool = False
    _registered_incarnation: str = ""
    _admitted: bool = False
    _was_admitted: bool = False
    """Whether an earlier incarnation of this agent was a member of the run."""
    _first_counter: dict[str, int] = field(default_factory=dict)

    @property
    def is_admitted(self) -> bool:
        """Whether there is room in the run for this agent, as far as it knows."""
        return self._admitted or not self.cache.knows_all_members

    def try_join(self, inputs: CycleInputs) -> StoreRequests:
        """Make one attempt to register, and publish ``Refused`` if a configuration error prevents it."""
        cache = self.cache
        was_empty = not cache.view.stored
        yield from self._try_register(inputs)

        has_lost_race = was_empty and cache.view.config and not cache.view.revision_of(Member, cache.me.node_id)
        if has_lost_race and self.pending_exit is None:
            # Another agent created the run first. Retry now, because no store watch would wake this agent.
            yield from self._try_register(inputs)
        if cache.needs_all_leases and not cache.has_all_leases and self.pending_exit is None:
            yield from cache.refresh(inputs)
            yield from self._try_register(inputs)

        end = self.pending_exit
        if end is not None and end.exit_code == ExitCode.BAD_CONFIGURATION and not end.run_over:
            run_config = cache.view.config
            refusal = Refused(
                node_id=cache.me.node_id,
                host=cache.me.host,
                reason=end.reason,
                has_other_size=run_config is not None and run_config.local_world_size != self.config.local_world_size,
            )
            config_unchanged = cache.view.compare_unchanged(cache.keys.key(RunConfig))
            yield from cache.write(cache.put_op(refusal), compares=(config_unchanged,))

    def _try_register(self, inputs: CycleInputs) -> StoreRequests:
        cache = self.cache
        if inputs.workers_alive:
            self.reason = "this node was declared lost; stopping its workers before rejoining the run"
            return

        config_mismatch = describe_config_mismatch(self.config, cache.view.config)
        if self.run_revision and self._stored_run_revision() != self.run_revision:
            self._refuse(ExitCode.INFRASTRUCTURE_LOST, "cannot rejoin the run: its records are gone from the store")
        elif cache.view.is_over:
            run_exit = exit_for_ended_run(cache.view)
            if self.run_revision:
                self.pending_exit = run_exit
                return
            if self._is_next_launch():
                reason = "the previous run with this id is still shutting down"
                yield from self._delete_run_if_dead(inputs, reason, refusal=None)
                return
            option = self.config.option_names.run_id
            reason = f"this run already ended ({run_exit.reason}); start a new run with another {option}"
            refusal = AgentExit(exit_code=run_exit.exit_code, reason=reason, run_over=True)
            yield from self._delete_run_if_dead(inputs, reason, refusal)
        elif config_mismatch:
            refusal = AgentExit(exit_code=int(ExitCode.BAD_CONFIGURATION), reason=config_mismatch)
            yield from self._delete_run_if_dead(inputs, config_mismatch, refusal)
        else:
            node_id_is_free = yield from self._claim_node_id(inputs)
            if node_id_is_free:
                yield from self._register(inputs)

    def _is_next_launch(self) -> bool:
        """Return whether this agent belongs to a new launch, rather than being a late standby of the ended run."""
        if not self.may_overlap_previous_run:
            return False
        allows_no_standbys = self.config.min_nodes == self.config.max_nodes and self.config.elastic is None
        return allows_no_standbys or self.cache.view.member(self.cache.me.node_id) is not None

    def follow_to_new_store(self) -> None:
        """Accept the run in a new store, to which its records were carried over, as the one that this agent joined."""
        self.run_revision = self._stored_run_revision()
        self._first_counter.clear()

    def _stored_run_revision(self) -> int:
        stored = self.cache.view.stored.get(self.cache.keys.key(RunConfig))
        return stored.create_revision if stored is not None else 0

    def _refuse(self, code: int, reason: str) -> None:
        self.pending_exit = AgentExit(exit_code=int(code), reason=reason)

    def _delete_run_if_dead(self, inputs: CycleInputs, reason: str, refusal: AgentExit | None) -> StoreRequests:
        """Delete the records of a run that this agent cannot join, once none of that run's agents is alive.

        Args:
            inputs: The current cycle's inputs.
            reason: Why this agent cannot join the run.
            refusal: How this agent exits if an agent of that run is alive. If None, it waits instead.
        """
        self.cache.needs_all_leases = True
        if not self.cache.has_all_leases:
            self.reason = f"{reason}; waiting to see whether its nodes are alive"
            return
        for node_id in self.cache.view.unreadable_members():
            if not self._check_unreadable_expired(node_id, inputs):
                return

        possibly_alive = []
        for member in self.cache.view.live_members():
            expired = yield from self._expire_if_dead(member, inputs)
            if expired:
                continue
            if refusal is not None and self._poll_heartbeat(member) and not was_preempted(self.cache.view):
                self.pending_exit = refusal
                return
            possibly_alive.append(member.node_id)
        if possibly_alive:
            self.reason = f"{reason}; waiting to see whether these nodes are alive: {', '.join(possibly_alive)}"
            return

        yield from self.cache.delete_run()
        self.reason = "cleared the records of an earlier run with this id"

    def _claim_node_id(self, inputs: CycleInputs) -> StoreAttempt:
        """Return whether this agent's node id is free, declaring a dead owner lost. Request an exit if it is in use."""
        cache = self.cache
        member = cache.view.member(cache.me.node_id)
        if cache.me.node_id in cache.view.unreadable_members():
            return self._check_unreadable_expired(cache.me.node_id, inputs)
        if member is None or cache.view.gone(member.node_id) is not None:
            return True
        if member.incarnation == cache.me.incarnation:
            return True  # an earlier write succeeded, but its response was lost
        expired = yield from self._expire_if_dead(member, inputs)
        if expired:
            return True

        owner = f"pid {member.pid} on host {member.host} ({member.address})"
        if self._poll_heartbeat(member):
            self._refuse(
                ExitCode.INFRASTRUCTURE_LOST if self.run_revision else ExitCode.BAD_CONFIGURATION,
                f"node_id {member.node_id!r} is in use by a live agent: {owner}. "
                f"Give each agent a unique one: {self.config.option_names.add_conf('node_id=NAME')}",
            )
        self.reason = f"node_id {member.node_id!r} is registered by {owner}; waiting to see whether it is alive"
        return False

    def _check_unreadable_expired(self, node_id: str, inputs: CycleInputs) -> bool:
        """Return whether a node with an unreadable registration has no live lease, and update the status text.

        A live agent would repair its registration with its next heartbeat.
        """
        self.reason = f"the registration of {node_id} cannot be read; waiting to see whether it is alive"
        return not self.cache.leases.may_be_alive(node_id, inputs.now_ms)

    def _poll_heartbeat(self, member: Member) -> bool:
        """Return whether the member has sent a heartbeat since this method was first called for it."""
        if not self.cache.has_lease_of(member.node_id):
            return False
        counter = self.cache.leases.last_seen(member.node_id).lease.counter
        first_counter = self._first_counter.setdefault(member.incarnation, counter)
        return counter > first_counter

    def _expire_if_dead(self, member: Member, inputs: CycleInputs) -> StoreAttempt:
        """Declare a member lost if its process has exited or its lease has expired. Return True if it was declared."""
        cache = self.cache
        if self.process_is_dead(member):
            return (yield from cache.declare_lost(member, "its agent process exited"))
        if cache.leases.is_expired(member.node_id, inputs.now_ms):
            return (yield from cache.declare_silent_lost(member, inputs.now_ms))
        return False

    def resolve_registration(self, inputs: CycleInputs) -> StoreRequests:
        """Find out, before leaving, whether a registration that was never confirmed is in the store."""
        cache = self.cache
        if self.registration_sent and not cache.registered:
            yield from cache.refresh(inputs)
            cache.registered = cache.view.is_live(cache.me.node_id, cache.me.incarnation)

    def _register(self, inputs: CycleInputs) -> StoreRequests:
        """Write the registration, the first heartbeat and, for the first agent, the configuration together."""
        cache = self.cache
        keys = cache.keys
        me = cache.me
        gone = cache.view.gone(me.node_id)
        if me.incarnation == self._registered_incarnation or (gone is not None and gone.incarnation == me.incarnation):
            me = replace(me, incarnation=self.new_incarnation(), has_rejoined=True)
            cache.me = me

        fence = RegistrationFence(node_id=me.node_id, incarnation=me.incarnation)
        puts = [cache.put_op(me), cache.put_op(fence), cache.heartbeat_op(inputs)]
        if cache.view.config is None:
            puts.append(cache.put_op(self.config))
        for report in inputs.reports:
            if isinstance(report, HostHealth):  # or a waiting run would give a slot to an unhealthy node
                puts.append(cache.put_op(cache.with_identity(report)))

        self.registration_sent = True
        cache.needs_all_leases = False
        compares = (
            cache.view.compare_unchanged(keys.key(Member, me.node_id)),
            cache.view.compare_unchanged(keys.key(RunConfig)),
        )
        yield from cache.write(*puts, compares=compares)

        if cache.view.is_live(me.node_id, me.incarnation):
            cache.registered = True
            self.run_revision = self._stored_run_revision()
            self._registered_incarnation = me.incarnation
            self._first_counter.clear()
            self._was_admitted = self._was_admitted or self._admitted
            self._admitted = False

    def leave_if_too_many(self) -> StoreRequests:
        """Deregister and refuse this agent if it has no slot and ``max_nodes`` live agents registered before it.

        An admitted agent stays, even if a quarantined node is later readmitted and counts toward the limit again. An
        agent that is not a decider can count the members only after the first plan.
        """
        if self.is_admitted:
            return

        view = self.cache.view
        me = self.cache.me
        plan = view.newest_plan()
        earlier_members = list(takewhile(lambda member: member.node_id != me.node_id, view.usable_members()))
        max_nodes = self.config.max_nodes
        has_slot = plan is not None and plan.slot_of(me.node_id, me.incarnation) is not None
        watched = {peer.node_id for peer in self.cache.watched_members()}
        alive = [peer for peer in earlier_members if peer.node_id not in watched or self._poll_heartbeat(peer)]

        if has_slot or len(earlier_members) < max_nodes:
            self._admitted = True
        if self._admitted or len(alive) < max_nodes:
            return

        node_ids = ", ".join(peer.node_id for peer in alive)
        reason = (
            f"this run allows at most {pluralize(max_nodes, 'agent')} (--nnodes) and already has {node_ids}. "
            "Stop one of them, or start the run with a larger MAX in --nnodes=MIN:MAX"
        )
        code = ExitCode.BAD_CONFIGURATION
        if self._was_admitted:  # nothing is wrong with its launch, so a scheduler must not fail the job
            code = ExitCode.INFRASTRUCTURE_LOST
            reason = f"this node was replaced while it was unreachable, and the run is full: it has {node_ids}"
        yield from self.cache.deregister("refused", reason, planned=False)
        self._refuse(code, reason)


def exit_for_ended_run(view: StoreView) -> AgentExit:
    """Return the exit code and reason for the agents of a finished or stopped run."""
    finished = view.finished
    plan = view.newest_plan()
    steps = ""
    if counts := count_final_steps(view):
        steps = f"; {describe_steps(counts.steps_by_replicas, counts.untrained_share)}"
    if finished is not None:
        reason = finished.reason
        if finished.files is not None:
            reason = with_checkpoint_result(view, finished.files, reason)
        return AgentExit(exit_code=finished.exit_code, reason=reason + steps, run_over=True)

    assert plan is not None and plan.action == "stop"
    stop = view.stop_request()
    return AgentExit(
        exit_code=plan.exit_code or 1,
        reason=with_checkpoint_result(view, plan, plan.reason) + steps,
        cause=plan.cause,
        run_over=True,
        by_signal=was_preempted(view) and (stop is None or bool(stop.store_host)),
    )


def describe_config_mismatch(node_config: RunConfig, run_config: RunConfig | None) -> str:
    """Describe each setting that differs between a node and the run, or return an empty string if none does.

    The run's other agents display the message too, so it must make sense on any host.
    """
    if run_config is None:
        return ""

    labels = {
        "min_nodes": "--nnodes (MIN)",
        "max_nodes": "--nnodes (MAX)",
        "local_world_size": "--nproc-per-node",
        "elastic": "elastic_min_nodes and elastic_standbys",
        "heartbeat_interval_ms": "heartbeat.interval_s (ms)",
        "heartbeat_timeout_ms": "heartbeat.timeout_s (ms)",
        "has_auto_timeout": "heartbeat.timeout_s is auto",
    }
    node_has = f"{node_config.written_by} has"
    run_has = "the run has"
    differences = []
    for name, label in labels.items():
        node_value = getattr(node_config, name)
        run_value = getattr(run_config, name)
        if node_value != run_value:
            differences.append(f"{label}: {node_has} {node_value!r}, {run_has} {run_value!r}")

    if node_config.policy != run_config.policy:
        if node_config.policy is None:
            differences.append(f"{node_has} no policy file, {run_has} a policy file")
        elif run_config.policy is None:
            differences.append(f"{node_has} a policy file, {run_has} no policy file")
        else:
            lines = diff_policies(json.loads(node_config.policy), json.loads(run_config.policy), (node_has, run_has))
            differences += [f"policy {line}" for line in lines] or ["policy text differs"]

    if not differences:
        return ""
    advice = "Start every agent with the same options and the same policy file"
    if node_config.local_world_size != run_config.local_world_size:
        advice += f". {unequal_workers_advice(node_config.local_world_size, run_config.local_world_size)}"
    return (
        f"the settings of node {node_config.written_by!r} differ from those of the run "
        f"that {run_config.written_by!r} started: "
        f"{'; '.join(differences)}. {advice}"
    )


def unequal_workers_advice(workers: int, other_workers: int) -> str:
    """Return the changes that let a job run whose hosts have these different numbers of workers."""
    return (
        f"lmres needs the same number of workers on all hosts, so pass --nproc-per-node={min(workers, other_workers)} "
        "on each. To keep unequal numbers, use plain torchrun, without lmres run or --rdzv-backend=lm_resiliency"
    )
