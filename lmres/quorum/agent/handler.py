"""``mode: quorum``: the agents of a replica recover its workers, and the other replicas are not stopped.

The agents share the places: the first ``MIN`` of them train, the others are standbys. Each ``quorum.replica_nodes`` of
them are one replica. It is a run of its own, named ``RUN.SLOT``, with all of the recovery of mode restart. The workers
of all replicas meet by themselves (``transparent/worker.py``).

With ``world: dynamic`` there are no standbys. The program uses ``lmres.quorum`` and sees only its own replica.

If the operator drains a node, its replica leaves the training between two steps. Then the agent gives up its place, and
waits like a standby until the node is readmitted. A sick node drains itself if there is a standby.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import uuid
from dataclasses import replace
from typing import NoReturn

import msgspec
from torch.distributed.elastic.rendezvous import RendezvousInfo

from lmres.adapters.runtime.agent_link import REPLICA_VARIABLE
from lmres.errors import ConfigError, ExitCode, LmresError, RecordError, StoreError, StoreLost
from lmres.policy.paths import escaped
from lmres.policy.schema import Policy, Quorum
from lmres.quorum.agent.agents import AgentList
from lmres.quorum.agent.earlier_job import EarlierJob, replica_run_id
from lmres.quorum.agent.places import await_owners, own_place
from lmres.quorum.agent.store_host import StoreHost
from lmres.quorum.endpoint import ADDRESS, CONF, ENDPOINT, RUN
from lmres.quorum.epoch import Epoch, EpochMember, loss_key, may_leave, standbys
from lmres.quorum.healing.receiver import BEGUN
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.membership import Membership
from lmres.quorum.transparent.worker import FIRST_INTERVAL, ReplicaSettings
from lmres.rendezvous import torch_agent
from lmres.rendezvous.agent.connect import connect
from lmres.rendezvous.agent.context import Extensions, ReplicaPart
from lmres.rendezvous.agent.node import AgentNode
from lmres.rendezvous.agent.registration import make_config
from lmres.rendezvous.agent.worker_group import now_ms
from lmres.rendezvous.handler import LmresHandler
from lmres.rendezvous.options import PATH_KEYS, AgentOptions, encode_run_id
from lmres.rendezvous.protocol.codec import decode
from lmres.rendezvous.protocol.planner.preemption import UNHURRIED_MS, Notice, heard
from lmres.rendezvous.protocol.records import Keys, RunConfig, after_store_end
from lmres.rendezvous.protocol.rounds import End
from lmres.store.api import Compare, DeletePrefix, Get, Txn
from lmres.system.listen import ANY

log = logging.getLogger("lmres")

_REQUEST_MS = 10_000
_LAST_REQUEST_MS = 2_000
_LOOK_S = 5.0
_FOR_GOOD = (ExitCode.TRAINING_FAILED, ExitCode.BAD_CONFIGURATION, ExitCode.NO_PROGRESS)


class QuorumHandler(LmresHandler):
    """The rendezvous of one agent in mode quorum."""

    _place = -1
    """The number of this agent among those that train."""
    _others = _training = Epoch(number=0, members=())
    """The agents, and the replicas that train, as far as this agent knows."""
    _is_asked = False
    """Whether the workers are asked to leave the training, because this node is drained."""
    _has_left = False
    """Whether they have done so, and may be stopped."""
    _why_ended = "the agent ended"
    _store_host: StoreHost | None = None
    """Set if the store ends with this agent."""

    def __init__(self, options: AgentOptions, policy: Policy | None, extensions: Extensions) -> None:
        super().__init__(options, policy, extensions)
        self._incarnation = ""
        self._leaving = threading.Lock()

    def _started(self) -> AgentNode:
        if self._node is None:
            if not self._incarnation:
                self._join_agents()
            try:
                self._take_place()
            except StoreError as error:
                self._newest_node.report_store_lost(error)
                raise
        return super()._started()

    def num_nodes_waiting(self) -> int:
        if self._has_left and self._node is not None:
            return int(self._node.stop_workers())
        return super().num_nodes_waiting()

    def next_rendezvous(self) -> RendezvousInfo:
        if self._has_left:
            self._give_up_place()
        own, quorum = super().next_rendezvous(), self._quorum
        self._workers.reopen(self._slot)
        if quorum.world == "dynamic":
            return own
        size, first = self._options.min_nodes, self._slot * quorum.replica_nodes
        return RendezvousInfo(torch_agent.passed_barrier_store(size), first + own.rank, size, own.bootstrap_store_info)

    def _leave_run(self) -> None:
        if not hasattr(self, "_store"):  # the store has never answered
            return
        if self._store.supervisor is not None:
            self._store.supervisor.stop()
        super()._leave_run()
        if self._node is None:
            self._newest_node.events.emit("agent_left", 0, address=self._store.address, reason=self._why_ended)
            self._newest_node.events.close()
        if hasattr(self, "_agents"):
            has_finished = torch_agent.group_state(self._agent) == "succeeded"
            self._agents.leave(has_finished=has_finished)
            if has_finished:
                self._outlast_others("the training is complete")
            self._notify_if_last()
        self._store.store.bye(timeout_ms=_REQUEST_MS)  # else the store would wait for this agent to come back

    def _notify_if_last(self) -> None:
        """Report the end of the run to the webhook if no agent is left. A replica that fails does not end the run."""
        notifier, config = self._extensions.notifier, self._others.config
        if notifier is None or config is None:
            return
        read = Txn(success=(Get(key=Keys(run=self._options.run_key).quorum_agents),))
        with contextlib.suppress(StoreError, RecordError):  # the loss of the store has a message of its own
            (found,) = self._store.store.transact(read, timeout_ms=_LAST_REQUEST_MS).reads
            if not found or not decode(Epoch, found[0].value).members:
                notifier.add_last_agent(self._why_ended, config.token)
        notifier.settle()

    def _notify_of_agents(self, epoch: Epoch) -> None:
        notifier = self._extensions.notifier
        if notifier is None or epoch.config is None:
            return
        pulses = {member.node_id: member.heartbeat(0).partition(" ") for member in epoch.members}
        notifier.set_peers({name: (host, int(port)) for name, (host, _, port) in pulses.items() if port.isdecimal()})
        if self._quorum.world == "fixed" and not epoch.is_last:
            usable = [member.life for member in epoch.members if member.node_id not in epoch.drained]
            notifier.add_agents(usable, self._places, epoch.config.token)

    def _leave_with(self, code: int, reason: str) -> NoReturn:
        if self._outlast_others(reason) and not self._has_job_failed:
            code, reason = ExitCode.INFRASTRUCTURE_LOST, f"{reason}; the store ends too, so start the job again"
        self._why_ended = reason
        super()._leave_with(code, reason)

    def _end(self, end: End) -> NoReturn:
        if self._store_host is not None and self._node is not None:
            if end.run_over and not end.by_signal and end.exit_code in _FOR_GOOD:
                self._store_host.fail(ExitCode(end.exit_code))
            self._node.close(torch_agent.group_state(self._agent))  # the other agents of its replica must not wait
            if self._outlast_others(end.reason) and not self._has_job_failed:
                self._leave_with(end.exit_code, end.reason)
        super()._end(end)

    def _outlast_others(self, reason: str) -> bool:
        """If the store ends with this agent, let the others end first. Return whether that has ended the job."""
        notice = Notice(reason=reason, at_ms=now_ms(), within_ms=UNHURRIED_MS)
        return self._store_host is not None and self._store_host.wait(notice)

    def _on_signal(self, name: str) -> bool:
        if self._store_host is not None and self._policy is not None:
            notice = heard(None, name, now_ms(), round(self._policy.recovery.leave_within_s * 1000))
            assert notice is not None
            self._store_host.hear(notice)
        return super()._on_signal(name)

    def _can_continue(self, end: End) -> bool:
        if self._has_job_failed:
            return False
        return not self._others.stopped or self._others.store_ends  # the end of one replica is not that of the run

    @property
    def _has_job_failed(self) -> bool:
        """Whether the replica of the store's host has failed for good, and the store ends with it."""
        return (self._store_host or self._others).exit_code != ExitCode.INFRASTRUCTURE_LOST

    @property
    def _newest_node(self) -> AgentNode:
        """The node that trains, or that waits for a place."""
        assert self._pending is not None
        return self._pending

    @property
    def _quorum(self) -> Quorum:
        assert self._policy is not None
        return self._policy.quorum

    @property
    def _places(self) -> int:
        return self._options.min_nodes if self._quorum.world == "fixed" else self._options.max_nodes

    @property
    def _replicas(self) -> int:
        return self._places // self._quorum.replica_nodes

    @property
    def _slot(self) -> int:
        return self._place // self._quorum.replica_nodes

    def _join_agents(self) -> None:
        """Connect to the store and the other agents. Raises ConfigError if they refuse this one."""
        node, options, policy = self._pending, self._options, self._policy
        assert node is not None and policy is not None
        check_nodes(options, policy.quorum)
        self._incarnation = uuid.uuid4().hex
        found = self._store = connect(
            options,
            client_id=self._incarnation,
            state_dir=node.state_dir,
            heartbeat_timeout_s=policy.heartbeat.timeout_s,
        )
        size, role, node.events.destination = torch_agent.worker_settings(torch_agent.calling_agent())
        config = make_config(options, policy, node_id=node.node_id, local_world_size=size, role=role)
        # Before the heartbeat starts: it may get the port of a dead agent, which would then seem to live.
        EarlierJob(found.store, options.run_id, config, self._replicas).wait(options.read_timeout_s)
        heartbeat = Heartbeat(found.address, options.ports).address
        me = EpochMember(slot=-1, life=self._incarnation, pulses=(heartbeat,), node_id=node.node_id)
        keys = Keys(run=options.run_key)
        self._root = keys.quorum
        self._agents = AgentList(
            found.store.clone(),
            keys.quorum_agents,
            me,
            rank=0,
            timeout_s=policy.heartbeat.timeout_s,
            deletes=keys.quorum if options.store.type == "etcd" else "",
            lost_after_s=options.read_timeout_s,
        )
        self._workers = Membership(
            found.store.clone(), f"{self._root}workers", me, rank=0, timeout_s=0, lost_after_s=options.read_timeout_s
        )
        if policy.quorum.replica_nodes == 1:  # else the other agents of the replica report it
            self._agents.on_removed = self._report_lost
        self._agents.wanted = own_place(options) if policy.quorum.world == "fixed" else -1
        end_s = time.monotonic() + options.join_timeout_s
        self._others = self._agents.admit(
            config, may_change=lambda: time.monotonic() < end_s and self._is_any_leaving()
        )
        self._notify_of_agents(self._others)
        node.events.emit("agent_joined", 0, address=found.address, reason="registered")
        if found.ends_store:
            runs = [self._keys_of(slot) for slot in range(self._replicas)]
            self._store_host = StoreHost(found.store.clone(), self._agents, runs, node.node_id)
        for work, name in ((self._follow, "lmres-places"), (self._report, "lmres-members")):
            threading.Thread(target=work, name=name, daemon=True).start()
        if self._agents.wanted >= self._places:
            await_owners(found.store, options)

    def _take_place(self) -> None:
        """Wait until this agent has one of the places, then prepare the run of its replica. A standby waits here."""
        node, options, policy, quorum = self._pending, self._options, self._policy, self._quorum
        assert node is not None and policy is not None
        node.events.common = {"run_token": self._others.config.token if self._others.config else ""}
        node.start_metrics(self._store.address)
        self._place = self._await_place(self._others, node)
        slot, world = self._slot, options.min_nodes if quorum.world == "fixed" else None
        part = ReplicaPart(
            run_id=options.run_id,
            number=slot,
            nodes=quorum.replica_nodes,
            world_nodes=world,
            first_interval_steps=FIRST_INTERVAL,
        )
        node.events.common = {**node.events.common, "replica": slot}
        node.join_replica(part, _run_of(slot, options, quorum), _policy_within(policy))
        if quorum.replica_nodes == 1:
            self._report_lost(slot, "its agent does not answer", is_next=True)
            self._agents.begin_anew(self._keys_of(slot), loss_key(self._root, slot))
        if quorum.world == "fixed":
            node.worker_env = self._env_of_unchanged(slot, self._store.address, policy)
            threading.Thread(target=self._await_others, args=(node,), name="lmres-start", daemon=True).start()
            threading.Thread(target=self._drain_if_sick, args=(node,), name="lmres-sick", daemon=True).start()
        else:
            node.worker_env = {
                ENDPOINT: options.endpoint,
                CONF: conf_of_replicas(options),
                ADDRESS: self._store.address,
                RUN: options.run_id,
                "REPLICA_GROUP_ID": str(slot),
                "NUM_REPLICA_GROUPS": str(self._replicas),
            }

    def _keys_of(self, slot: int) -> Keys:
        return Keys(run=_run_of(slot, self._options, self._quorum).run_key)

    def _is_any_leaving(self) -> bool:
        return any(self._agents.is_leaving(self._keys_of(slot)) for slot in range(self._replicas))

    def _report_lost(self, slot: int, reason: str, *, is_next: bool = False) -> None:
        """Report that the only agent of this replica is lost. ``is_next``: this agent takes its place."""
        found_s = time.time()  # before the next agent in this place can start
        for note in self._agents.declare_lost(slot, self._keys_of(slot), reason, is_next=is_next):
            self._newest_node.events.emit(note.event, **note.fields, replica=slot, time=found_s)

    def _env_of_unchanged(self, slot: int, address: str, policy: Policy) -> dict[str, str]:
        """Return the variables that make the workers of an unchanged program one replica."""
        quorum = policy.quorum
        settings = ReplicaSettings(
            start=uuid.uuid4().hex if quorum.replica_nodes == 1 else str(slot),
            nodes=quorum.replica_nodes,
            store=self._options.store,
            address=address,
            ports=self._options.ports,
            root=self._root,
            least=quorum.min_replicas,
            algorithm=quorum.algorithm,
            sync_every=quorum.sync_every,
            backend=quorum.backend,
            timeout_s=policy.heartbeat.timeout_s,
            adapter=policy.adapter,
            log_level=policy.observe.log_level,
        )
        first = dict.fromkeys(("LMRES_RESUME_STEP", "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP"), "0")
        return {REPLICA_VARIABLE: settings.encode(), **first}  # the loop always begins anew

    def _await_place(self, epoch: Epoch, node: AgentNode) -> int:
        """Return the place that this agent gets, once it has one and is not drained."""
        size, reason = self._places, ""
        while True:
            index, drained = epoch.index(self._incarnation), epoch.drained.get(node.node_id)
            if epoch.store_ends:
                node.events.emit("run_finished", 0, outcome="failed", reason=epoch.stopped)
                self._leave_with(int(epoch.exit_code), after_store_end(epoch.stopped, epoch.exit_code))
            if epoch.is_last:
                why = f"stopped by the operator: {epoch.stopped}" if epoch.stopped else "the training is complete"
                node.events.emit("run_finished", 0, outcome="failed" if epoch.stopped else "succeeded", reason=why)
                self._leave_with(int(ExitCode.TRAINING_FAILED if epoch.stopped else ExitCode.SUCCEEDED), why)
            if index is None:
                raise LmresError("the other agents have removed this one while it waited: it did not answer them")
            place = epoch.slots[index]
            if place < size and drained is None:
                log.info("this agent has slot %d of %d", place, size)
                return place
            if place < size:
                epoch = self._agents.set_aside(size) or epoch
                continue
            if drained is not None and self._policy is not None and self._policy.recovery.quarantined == "exit":
                self._leave_with(int(ExitCode.QUARANTINED), f"this node was drained: {drained}")
            before, reason = reason, "standby" if drained is None else f"drained: {drained}"
            if reason != before:
                node.events.emit("agent_parked", 0, address=self._store.address, reason=reason)
                log.info("this agent waits for a place (%s)", reason)
            moved = self._agents.move(size) if drained is None else None
            epoch = moved or self._agents.next_unless_lost(epoch.number)

    def _follow(self) -> None:
        """End this agent if the others have removed it, because its place may be taken. Leave if it is drained."""
        while True:
            self._others = epoch = self._agents.next(self._others.number)
            self._notify_of_agents(epoch)
            node = self._node
            if epoch.index(self._incarnation) is None:
                if node is not None and not node.is_closed:
                    node.fail(LmresError("the other agents have removed this one, because it did not answer them"))
                return
            self._leave_if_drained()

    def _drain_if_sick(self, node: AgentNode) -> None:
        """Drain this node when it is sick, a standby waits, and another replica can give the state to that standby."""
        while not node.is_closed:
            if (reason := node.sickness) and may_leave(self._training, self._slot, 1):
                with contextlib.suppress(StoreError):  # the node's own threads handle that
                    self._agents.drain(reason, self._places)
            time.sleep(node.policy.heartbeat.interval_s)

    def _leave_if_drained(self) -> None:
        """Let this replica leave the training if this node is drained.

        Without a standby, ``min_replicas`` others must stay. A worker that starts now is asked when it trains."""
        with self._leaving:
            node, slot = self._node, self._slot
            if node is None or self._has_left:
                return
            if node.node_id not in self._others.drained and not self._is_asked:  # workers that were asked leave anyway
                return
            has_standby = bool(standbys(self._others, self._places))
            if slot in self._training.slots:
                least = 1 if has_standby else self._quorum.min_replicas
                with contextlib.suppress(StoreLost):  # the node's own threads handle that
                    self._is_asked = self._workers.ask_to_leave(slot, least)
            elif self._is_asked or (has_standby and may_leave(self._training, slot, 1)):
                self._has_left = True

    def _give_up_place(self) -> None:
        """Leave the run of this replica. This agent then waits with a new node."""
        assert self._node is not None
        slot, keys = self._slot, Keys(run=self._node.options.run_key)
        self._node.step_down("drained")
        # The next run in this slot counts its generations from 1 again.
        is_over, starts = Compare(key=keys.of(RunConfig), mod_revision=0), f"{self._root}starts/{slot}/"
        self._store.store.transact(
            Txn(compares=(is_over,), success=(DeletePrefix(prefix=starts),)), timeout_ms=_REQUEST_MS
        )
        with self._leaving:
            self._node, self._place = None, -1
            self._is_asked = self._has_left = False
        destination = self._newest_node.events.destination
        self._pending = AgentNode(self._options, self._policy, self._extensions)
        self._pending.events.destination = destination

    def _await_others(self, node: AgentNode) -> None:
        """End this agent if its program can not begin, because the agents for some places do not come. After a complete
        loss that may happen again."""
        options, store = self._options, self._store.store.clone()
        keys = Keys(run=options.run_key)
        reads = Txn(success=(Get(key=keys.quorum_agents), Get(key=f"{keys.quorum}program/{BEGUN}")))
        pause, quiet_s = threading.Event(), time.monotonic()
        while not node.is_closed:
            pause.wait(min(_LOOK_S, options.join_timeout_s / 4))
            try:
                agents, begun = store.transact(reads, timeout_ms=_REQUEST_MS).reads
            except StoreError:  # the run's own threads handle that
                continue
            slots = decode(Epoch, agents[0].value).slots if agents else ()
            missing = [place for place in range(options.min_nodes) if place not in slots]
            if not missing or (begun and begun[0].value == "1"):
                quiet_s = time.monotonic()
            elif time.monotonic() - quiet_s > options.join_timeout_s:
                free = f"{len(missing)} of {options.min_nodes} places"
                node.fail(LmresError(f"no agents came for {free} within join_timeout, so the training can not begin"))
                return

    def _report(self) -> None:
        """Report which replicas take part."""
        while True:
            before, epoch = self._training.slots, self._workers.next(self._training.number)
            self._training, now = epoch, epoch.slots
            changes = [("joined", set(now) - set(before)), ("left", set(before) - set(now))]
            reason = "; ".join(
                f"replica {', '.join(map(str, sorted(slots)))} {what}" for what, slots in changes if slots
            )
            if (node := self._node) is not None:
                node.events.emit(
                    "quorum_changed",
                    node.generation,
                    quorum_id=epoch.number,
                    members=list(now),
                    reason=reason or "the members connect again",
                )
            self._leave_if_drained()


def conf_of_replicas(options: AgentOptions) -> str:
    """Return the ``--rdzv-conf`` for the workers of a program that uses ``lmres.quorum``."""
    conf = {**options.store.conf, "is_host": "false", "read_timeout": str(options.read_timeout_s)}
    if options.ports != ANY:
        conf["ports"] = "{}-{}".format(*options.ports)
    return ",".join(f"{key}={escaped(value) if key in PATH_KEYS else value}" for key, value in conf.items())


def check_nodes(options: AgentOptions, quorum: Quorum) -> None:
    """Raise ConfigError if the policy needs other numbers of nodes than those of the run."""
    nodes, size = options.min_nodes, quorum.replica_nodes
    if nodes % size:
        raise ConfigError(
            f"--nnodes: found {nodes} as the least number, which is no multiple of quorum.replica_nodes ({size})"
        )
    most = (nodes if quorum.world == "fixed" else options.max_nodes) // size
    if quorum.min_replicas > most:
        raise ConfigError(f"quorum.min_replicas: found {quorum.min_replicas}, but --nnodes allows only {most} replicas")


def _run_of(slot: int, options: AgentOptions, quorum: Quorum) -> AgentOptions:
    """Return the options for the run of one replica."""
    name, nodes = replica_run_id(options.run_id, slot), quorum.replica_nodes
    most = nodes if nodes == 1 else 2 * nodes  # lost agents count until the others remove them
    key = encode_run_id(name)
    return replace(
        options,
        run_id=name,
        run_key=key,
        store=msgspec.structs.replace(options.store, run=key),
        min_nodes=nodes,
        max_nodes=most,
        is_host=False,  # this agent hosts the store already, if it has to
    )


def _policy_within(policy: Policy) -> Policy:
    """Return the policy for the run of one replica."""
    policy = replace(policy, recovery=replace(policy.recovery, on_no_standby="wait"))  # a replica needs all its nodes
    if policy.quorum.world == "dynamic":  # the program gives its state to others by itself
        return replace(policy, checkpoint=replace(policy.checkpoint, enabled=False))
    return replace(
        policy,
        checkpoint=replace(policy.checkpoint, replicas=1),  # the other replicas have the rest
        workers=replace(policy.workers, resume="fast_forward"),
        detection=replace(policy.detection, corruption=replace(policy.detection.corruption, replay=False)),
    )
