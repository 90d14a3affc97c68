"""Connects a process to the other replicas through the run's store, and creates its ``QuorumSession``."""

import logging
import math
import os
import re
import sys
import uuid
from dataclasses import dataclass, replace
from datetime import timedelta

import msgspec
import torch.distributed as dist

from lmres.adapters.runtime import agent_link
from lmres.errors import ConfigError, StoreLost
from lmres.policy.schema import Policy
from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.device import DeviceGroup
from lmres.quorum.collectives.direct_link import HealAddresses
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.states import QuorumConfig
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.epoch import ANY_SLOT
from lmres.quorum.lighthouse.client import CONF_ENV, LOCAL_ADDR_ENV, parse_host_port, read_lighthouse_settings
from lmres.quorum.lighthouse.quorums import LighthouseSettings
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.heartbeat_main import INTERVAL_S
from lmres.quorum.membership.membership import Membership
from lmres.quorum.versions import ReplicaVersion
from lmres.rendezvous.agent.connect import StoreConnection, connect
from lmres.rendezvous.agent.secret import SecretChoice
from lmres.rendezvous.agent.site.probe import MAX_ADDRESSES
from lmres.rendezvous.agent.state_dir import default_state_dir, prepare_state_dir
from lmres.rendezvous.options import parse_options, split_conf
from lmres.rendezvous.protocol.records import Epoch, EpochMember, RunKeys
from lmres.store.address import StoreAddress, join_host_port
from lmres.store.api import Store
from lmres.store.backends.table import type_of
from lmres.system.addresses import is_loopback_host
from lmres.system.auth import read_secret
from lmres.system.listen import ANY_PORT, PortRange
from lmres.system.networks import other_addresses

log = logging.getLogger("lmres")

ENDPOINT_ENV = "LMRES_QUORUM_ENDPOINT"
LIGHTHOUSE_ENV = "TORCHFT_LIGHTHOUSE"
HEAL_ADDRESSES_ENV = "LMRES_QUORUM_HEAL_ADDRESSES"
"""An agent passes the host's ``HealAddresses`` to its workers in this variable, as JSON."""
RUN_ID_ENV = "LMRES_QUORUM_RUN"
_TIMEOUT_S = 60.0
_MIN_HEARTBEAT_TIMEOUT_S = 4 * INTERVAL_S


class NoLighthouse(StoreLost, TimeoutError):
    """The lighthouse did not respond. This is a TimeoutError, because programs written for torchft expect one."""


class ReplicaSettings(msgspec.Struct, frozen=True):
    """The quorum settings that an agent passes to the workers of an unchanged program.

    Attributes:
        run: The run id, in the form used in store keys.
        store: The address of the run's store.
        address: The address at which other replicas reach this host.
        ports: The range of ports on which a worker may listen.
        policy: The run's policy, without the webhook.
    """

    run: str
    store: StoreAddress
    address: str
    ports: tuple[int, int]
    policy: Policy


@dataclass(frozen=True, slots=True, kw_only=True)
class RankPlacement:
    """The replica that a process belongs to, and its rank in that replica.

    Attributes:
        slot: The slot of the replica, or ``ANY_SLOT`` to take a free slot.
        rank: The rank of this process within the replica.
        num_ranks: The number of processes in the replica.
        local_store: A store that is private to this incarnation of the replica, or None if it has a single rank.
    """

    slot: int
    rank: int
    num_ranks: int
    local_store: dist.Store | None


def resolve_placement(
    replica_id: str | None, rank: int | None, world_size: int | None, store_addr: str | None, store_port: int | None
) -> RankPlacement:
    """Determine this process's placement from the ``Manager`` arguments and torchrun's environment variables.

    Args:
        replica_id: The name of the replica. Its trailing digits, if any, are the slot.
        rank: The rank within the replica. Defaults to ``RANK``.
        world_size: The number of ranks in the replica. Defaults to ``WORLD_SIZE``.
        store_addr: The host of the replica's ``TCPStore``. Defaults to ``MASTER_ADDR``.
        store_port: The port of that store. Defaults to ``MASTER_PORT``.
    """
    if rank is None:
        rank = int(os.environ.get("RANK", "0"))
    if world_size is None:
        world_size = int(os.environ.get("WORLD_SIZE", "1"))

    local_store = None
    if world_size > 1:
        host = store_addr or os.environ["MASTER_ADDR"]
        port = store_port or int(os.environ["MASTER_PORT"])
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")  # torchrun keeps this store for all attempts
        tcp_store = dist.TCPStore(host, port, is_master=False, wait_for_workers=False)
        # A process may create several managers, and each needs its own key prefix.
        manager_number = tcp_store.add(f"lmres/quorum/{attempt}/managers of {rank}", 1)
        local_store = dist.PrefixStore(f"lmres/quorum/{attempt}/{manager_number}", tcp_store)

    trailing_digits = re.search(r"\d+$", replica_id or "")
    slot = int(trailing_digits.group()) if trailing_digits else ANY_SLOT
    return RankPlacement(slot=slot, rank=rank, num_ranks=world_size, local_store=local_store)


def _heal_addresses(address: str, ports: PortRange) -> HealAddresses:
    """Return the addresses that the agent has passed, or else all of this host's, unless it is confined to one."""
    if encoded := os.environ.get(HEAL_ADDRESSES_ENV):
        return msgspec.json.decode(encoded, type=HealAddresses)
    if LOCAL_ADDR_ENV in os.environ or is_loopback_host(address):
        return HealAddresses()
    return HealAddresses(main=address, others=other_addresses(address)[: MAX_ADDRESSES - 1], ports=ports)


def create_quorum_session(
    placement: RankPlacement,
    store: Store,
    keys: RunKeys,
    address: str,
    quorum_config: QuorumConfig,
    *,
    timeout_s: float,
    takes_over: bool = False,
    delete_run_keys: bool = False,
    ports: PortRange = ANY_PORT,
    secret_file: str | None = None,
    store_timeout_s: float = math.inf,
) -> QuorumSession:
    """Create the quorum session of this process. The replica only becomes a member in ``QuorumSession.join``.

    Args:
        placement: The slot and rank of this process.
        store: The run's store. The session uses clones of it.
        keys: The run's keys in the store.
        address: The address at which other replicas reach this host.
        quorum_config: The configuration of the session.
        timeout_s: How long a replica may send no heartbeat before it is evicted.
        takes_over: Whether to replace a replica that is still running in the same slot, instead of failing.
        delete_run_keys: Whether the last member to leave deletes the run's keys.
        ports: The range of ports on which the heartbeat may listen.
        secret_file: The file with the secret that signs state transfers.
        store_timeout_s: How long a membership change waits before the store counts as lost.
    """
    gloo.local_address = address
    if (session := agent_link.current()) is not None:
        gloo.set_wait_callback(session.mark_progress)

    incarnation = uuid.uuid4().hex
    heartbeat = Heartbeat(address, ports)
    local_group = None
    heartbeat_addresses: tuple[str, ...] = (heartbeat.address,)
    local_store = placement.local_store
    if local_store is not None:  # share the incarnation and the heartbeat addresses within the replica
        local_store.set_timeout(timedelta(seconds=_TIMEOUT_S))
        local_store.set(f"pulse/{placement.rank}", heartbeat.address)
        if placement.rank == 0:
            local_store.set("life", incarnation)
        incarnation = local_store.get("life").decode()
        heartbeat_addresses = tuple(local_store.get(f"pulse/{rank}").decode() for rank in range(placement.num_ranks))
        local_group = DeviceGroup(dist.PrefixStore("local", local_store), placement.rank, placement.num_ranks)
        local_group.tolerate_stopped_peers()

    member = EpochMember(slot=placement.slot, life=incarnation, pulses=heartbeat_addresses)
    groups_prefix = f"{keys.quorum}groups/"
    membership = Membership(
        store.clone(),
        keys.key(Epoch),
        member,
        rank=placement.rank,
        timeout_s=timeout_s,
        takes_over=takes_over,
        cleanup_prefix=keys.base if delete_run_keys else "",
        groups_prefix=groups_prefix,
        store_timeout_s=store_timeout_s,
        code_version=ReplicaVersion.from_env().number,
    )

    def open_store(prefix: str) -> RunStore:
        return RunStore(store.clone(), groups_prefix + prefix)

    replicas = QuorumSession(
        membership,
        open_store,
        replace(quorum_config, heal_addresses=_heal_addresses(address, ports)),
        local_group=local_group,
        secret=read_secret(secret_file),
        heartbeat=heartbeat,
    )
    if session is not None:
        session.set_replicas(replicas)
    return replicas


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaConnection:
    """A ``Manager``'s connections to the other replicas and to the store.

    Attributes:
        replicas: The quorum session of this process.
        store: The connection to the store.
        keys: The run's keys in the store.
        lighthouse: The lighthouse's settings, or None if the store is not a lighthouse.
    """

    replicas: QuorumSession
    store: StoreConnection
    keys: RunKeys
    lighthouse: LighthouseSettings | None = None

    def close(self) -> None:
        self.replicas.close()
        if self.store.supervisor is not None:
            self.store.supervisor.stop()
        self.store.store.bye(timeout_ms=1000)


def connect_replica(
    placement: RankPlacement,
    quorum_config: QuorumConfig,
    *,
    timeout_s: float,
    lighthouse: str | None = None,
    connect_timeout_s: float | None = None,
    address: str | None = None,
) -> ReplicaConnection:
    """Connect a ``Manager`` to the store, and create its quorum session.

    The store at ``LMRES_QUORUM_ENDPOINT``, which agents set, takes precedence over a lighthouse.

    Args:
        placement: The slot and rank of this process.
        quorum_config: The configuration of the session. A lighthouse may raise its ``min_replicas``.
        timeout_s: The heartbeat timeout. A lighthouse may shorten it.
        lighthouse: The address of the lighthouse. Defaults to ``TORCHFT_LIGHTHOUSE``.
        connect_timeout_s: How long to wait for the store to respond. Defaults to one minute.
        address: The address at which other replicas reach this host. ``LMRES_QUORUM_LOCAL_ADDR`` overrides it.

    Raises:
        ConfigError: If no store is configured, or the lighthouse address does not point to a lighthouse.
        StoreLost: If the store does not respond.
    """
    run_id = os.environ.get(RUN_ID_ENV, "quorum")
    endpoint = os.environ.get(ENDPOINT_ENV, "")
    if connect_timeout_s is None:
        connect_timeout_s = _TIMEOUT_S
    # Agents pass their own read_timeout. Without agents, nobody waits for a replica that is cut off.
    config = {"timeout": connect_timeout_s, "read_timeout": _TIMEOUT_S, **split_conf(os.environ.get(CONF_ENV, ""))}
    if endpoint:
        lighthouse = ""
    elif not lighthouse:
        lighthouse = os.environ.get(LIGHTHOUSE_ENV, "")
    if lighthouse:
        endpoint = join_host_port(*parse_host_port(lighthouse, f"{LIGHTHOUSE_ENV} or lighthouse_addr"))
        config["is_host"] = "false"
    if not endpoint:
        raise ConfigError(
            f"neither {LIGHTHOUSE_ENV} nor {ENDPOINT_ENV} is set. Start lmres lighthouse and set {LIGHTHOUSE_ENV}"
            f" to its address, or set {ENDPOINT_ENV} to the same host:port on all replicas;"
            " the first replica on that host starts the store"
        )

    address = os.environ.get(LOCAL_ADDR_ENV, address)
    options = parse_options(
        endpoint=endpoint, run_id=run_id, min_nodes=1, max_nodes=2, local_addr=address, config=config
    )
    state_dir = default_state_dir(run_id=run_id, node_id="replicas")
    # The store may write to the directory. It is never removed, because all processes on this host share it.
    if options.is_host is not False:
        state_dir = prepare_state_dir(state_dir)
    secrets = None
    if lighthouse and options.store.finds_secret:
        secrets = SecretChoice()
    try:
        connection = connect(
            options, client_id=uuid.uuid4().hex, state_dir=state_dir, heartbeat_timeout_s=None, secrets=secrets
        )
    except StoreLost:
        if lighthouse:
            raise NoLighthouse(
                f"no lighthouse responded at {lighthouse} within {options.timeout_s:g} s: "
                "start lmres lighthouse there, or correct the address"
            ) from None
        raise

    settings = None
    if lighthouse:
        settings = read_lighthouse_settings(connection.store, lighthouse)
        timeout_s = max(_MIN_HEARTBEAT_TIMEOUT_S, min(timeout_s, settings.heartbeat_timeout_ms / 1000))
        quorum_config = replace(quorum_config, min_replicas=max(quorum_config.min_replicas, settings.min_replicas))

    keys = RunKeys(run=options.run_key)
    replicas = create_quorum_session(
        placement,
        connection.store,
        keys,
        connection.address,
        quorum_config,
        timeout_s=timeout_s,
        # Agents pass is_host=false, and delete the keys themselves.
        delete_run_keys=type_of(options.store).outlives_run and options.is_host is not False,
        ports=options.ports,
        secret_file=connection.secret_file,
        store_timeout_s=options.read_timeout_s,
    )
    return ReplicaConnection(replicas=replicas, store=connection, keys=keys, lighthouse=settings)


def leave_quorum(replicas: QuorumSession, *, has_failed: bool = False) -> None:
    """Leave the quorum and stop the session.

    The training is recorded as finished, unless ``has_failed`` is set, the program is exiting because of an exception
    or a signal, or the replica is still joining.
    """
    error = sys.exc_info()[1]
    is_clean_exit = isinstance(error, SystemExit) and not error.code  # a ``finally`` block is running after sys.exit(0)
    is_raising = error is not None and not is_clean_exit
    has_uncaught_error = hasattr(sys, "last_type")
    has_error = has_failed or is_raising or has_uncaught_error
    # A replica that is still joining arrived too late to train.
    has_finished = not has_error and not replicas.is_joining
    session = agent_link.current()
    if has_finished and session is not None and session.signals is not None:
        has_finished = not session.signals.is_interrupted
    if has_finished:
        replicas.finish()
    replicas.membership.leave(has_finished=has_finished)
    replicas.stop()
