"""Build the records with which an agent registers, and check whether another agent on this host is dead."""

import hashlib
import json
import os
import socket
import uuid
from dataclasses import replace
from pathlib import Path

from lmres import __version__
from lmres.policy.schema import Policy, policy_to_dict
from lmres.rendezvous.agent.connect import StoreConnection
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol.control_cycle import AgentSettings
from lmres.rendezvous.protocol.planner.ordering import ORDER_WAIT_MS
from lmres.rendezvous.protocol.planner.resume import CHECKPOINT_SCAN_TIMEOUT_MS, Checkpointing
from lmres.rendezvous.protocol.records import ElasticRange, Member, RunConfig, RunKeys
from lmres.rendezvous.torch_agent import WorkerSpec, explicit_node_rank, explicit_shutdown_timeout_s, host_index
from lmres.rendezvous.versions import versions
from lmres.rendezvous.workers.proctree import read_process
from lmres.store.connection import MAX_RETRY_S
from lmres.system.addresses import is_loopback_host, pid_namespace_id

FORM_TIMEOUT_S = 60.0
ELASTIC_WAIT_S = 30.0
"""The default ``last_call_timeout`` of an elastic run, which matches torch's elastic backends."""
SUBSTITUTE_WAIT_S = 15.0
"""The default ``last_call_timeout`` for a node that can train instead of the store's host."""
LOOPBACK_SUBSTITUTE_WAIT_S = 2 * MAX_RETRY_S
"""That default on a single machine. It suffices for the agents that were already waiting for the store."""
DEFAULT_ROLES = ("default", "default_role")
"""The default role names of torchrun and of ``LaunchConfig``."""


def make_settings(
    options: AgentOptions, policy: Policy | None, worker_spec: WorkerSpec, *, me: Member, store_exits_with_agent: bool
) -> AgentSettings:
    """Build the agent's protocol settings, including the ``RunConfig`` on which all agents must agree.

    Args:
        options: The agent's launch options.
        policy: The user's policy, or None if none was given.
        worker_spec: Describes the workers that torch will start.
        me: This agent's registration record.
        store_exits_with_agent: Whether the store process is killed when this agent exits.
    """
    effective_policy = options.effective_policy(policy)
    elastic = None
    order_wait_ms = ORDER_WAIT_MS
    if options.elastic_min_nodes is not None:
        elastic = ElasticRange(min_nodes=options.elastic_min_nodes, standbys=options.elastic_standbys)
        order_wait_ms = round((options.last_call_timeout_s or ELASTIC_WAIT_S) * 1000)
    substitute_wait_s = LOOPBACK_SUBSTITUTE_WAIT_S if is_loopback_host(options.host) else SUBSTITUTE_WAIT_S

    policy_json = None
    if policy is not None:
        policy_json = json.dumps(policy_to_dict(policy), sort_keys=True)
    config = RunConfig(
        min_nodes=options.min_nodes,
        max_nodes=options.max_nodes,
        local_world_size=worker_spec.local_world_size,
        role=worker_spec.role,
        heartbeat_interval_ms=round(effective_policy.heartbeat.interval_for(options.min_nodes) * 1000),
        heartbeat_timeout_ms=round(effective_policy.heartbeat.full_timeout_s * 1000),
        has_auto_timeout=effective_policy.heartbeat.timeout_s == "auto" or None,
        policy=policy_json,
        written_by=me.node_id,
        version=__version__,
        token=uuid.uuid4().hex[:16],
        elastic=elastic,
        restarts_without_state=options.restarts_without_state,
    )

    if worker_spec.launch is not None:
        arguments = json.dumps(list(worker_spec.launch.args[1:]))
        me = replace(me, command=hashlib.sha256(arguments.encode()).hexdigest()[:8])
    if worker_spec.role not in DEFAULT_ROLES:
        me = replace(me, worker_role=worker_spec.role)
    if _has_standbys(config, effective_policy) and _is_held_back(me, options):
        me = replace(me, prefers_standby=True)
    stop_grace_s = max(effective_policy.workers.stop_grace_s, explicit_shutdown_timeout_s() or 0.0)
    files_timeout_ms = CHECKPOINT_SCAN_TIMEOUT_MS
    if options.has_read_timeout:
        files_timeout_ms = max(files_timeout_ms, round(options.read_timeout_s * 1000))
    return AgentSettings(
        keys=RunKeys(run=options.run_key),
        me=me,
        config=config,
        recovery=effective_policy.recovery,
        checkpointing=Checkpointing.from_policy(policy),
        can_inspect_workers=policy is not None and policy.detection.enabled,
        store_exits_with_agent=store_exits_with_agent,
        order_wait_ms=order_wait_ms,
        substitute_wait_ms=round((options.last_call_timeout_s or substitute_wait_s) * 1000),
        may_overlap_previous_run=options.launch_group is not None,
        quorum=effective_policy.quorum if effective_policy.mode == "quorum" else None,
        join_timeout_ms=round(options.join_timeout_s * 1000),
        files_timeout_ms=files_timeout_ms,
        form_timeout_ms=round((FORM_TIMEOUT_S + effective_policy.workers.save_grace_s + stop_grace_s) * 1000),
    )


def _has_standbys(config: RunConfig, policy: Policy) -> bool:
    """Return whether some nodes do not train once all have joined."""
    if config.elastic is not None:
        return config.elastic.standbys > 0
    if policy.mode == "quorum" and policy.quorum.world == "dynamic":
        return False
    return config.max_nodes > config.min_nodes


def _is_held_back(me: Member, options: AgentOptions) -> bool:
    """Return whether this node should be a standby because the store runs on its host."""
    if not me.is_on_store_host or options.hold_back_store_host is False:
        return False
    if is_loopback_host(options.host):  # all agents share the store's machine, unless is_host singles one out
        return bool(options.is_host) and me.node_rank is None
    return bool(options.hold_back_store_host) or me.node_rank is None


def make_member(
    options: AgentOptions, connection: StoreConnection, *, node_id: str, state_dir: Path, peer_port: int
) -> Member:
    """Build the registration record of this agent process.

    Args:
        options: The agent's launch options.
        connection: The store connection, which provides the first incarnation and this host's address.
        node_id: This node's id.
        state_dir: The agent's private directory.
        peer_port: The port on which the ``PeerMonitor`` listens.
    """
    process = read_process(os.getpid())
    return Member(
        node_id=node_id,
        incarnation=connection.client_id,
        address=connection.address,
        host=socket.gethostname(),
        boot_id=pid_namespace_id(),
        pid=os.getpid(),
        pid_start=process.started if process is not None else 0,
        failure_domain=options.failure_domain or node_id,
        state_dir=str(state_dir),
        pulse_port=peer_port,
        join_timeout_s=round(options.join_timeout_s),
        node_rank=explicit_node_rank(),
        host_index=host_index(),
        is_on_store_host=connection.is_on_store_host or None,
        prefers_standby=None,  # ``make_settings`` decides that
        **versions(),
    )


def process_is_dead(member: Member) -> bool:
    """Return whether a member's process is certainly dead. Only knowable within the same boot and pid namespace."""
    if member.boot_id != pid_namespace_id() or not member.boot_id:
        return False
    process = read_process(member.pid)
    return process is None or process.started != member.pid_start or process.state == "Z"
