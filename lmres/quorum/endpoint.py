"""Connect a process to the other replicas, through the store of the run."""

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
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.states import ReplicaRules
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.lighthouse.client import ADDRESS, CONF, host_and_port, settings_of
from lmres.quorum.lighthouse.quorums import LighthouseSettings
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.heartbeat_main import INTERVAL_S
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.agent.connect import StoreConnection, connect
from lmres.rendezvous.agent.state_dir import default_state_dir, prepare_state_dir
from lmres.rendezvous.options import parse_options, split_conf
from lmres.rendezvous.protocol.records import Epoch, EpochMember, Keys
from lmres.store.address import StoreAddress, joined
from lmres.store.api import Store
from lmres.system.auth import read_secret
from lmres.system.listen import ANY, Ports

log = logging.getLogger("lmres")

ENDPOINT = "LMRES_QUORUM_ENDPOINT"
LIGHTHOUSE = "TORCHFT_LIGHTHOUSE"
RUN = "LMRES_QUORUM_RUN"
_TIMEOUT_S = 60.0
_LEAST_SILENCE_S = 4 * INTERVAL_S


class NoLighthouse(StoreLost, TimeoutError):
    """The lighthouse does not answer. torchft's programs expect a TimeoutError."""


class ReplicaSettings(msgspec.Struct, frozen=True):
    """What an agent passes to its workers. ``run``: its id, as a key. ``address``: this host's, for the other
    replicas. ``ports``: the range for a port there."""

    run: str
    store: StoreAddress
    address: str
    ports: tuple[int, int]
    policy: Policy


@dataclass(frozen=True, slots=True, kw_only=True)
class RankPlace:
    """Where a process is.

    Attributes:
        slot: The slot of its replica, -1 for any free one.
        rank: Its place in the replica.
        ranks: The number of processes in the replica.
        local_store: A store for these alone, new to this start of them. None if there is only one.
    """

    slot: int
    rank: int
    ranks: int
    local_store: dist.Store | None


def place_of(
    replica_id: str | None, rank: int | None, ranks: int | None, store_addr: str | None, store_port: int | None
) -> RankPlace:
    """Return where this process is. torchrun's variables say what is not given."""
    rank = rank if rank is not None else int(os.environ.get("RANK", "0"))
    ranks = ranks if ranks is not None else int(os.environ.get("WORLD_SIZE", "1"))
    local_store = None
    if ranks > 1:
        host = store_addr or os.environ["MASTER_ADDR"]
        port = store_port or int(os.environ["MASTER_PORT"])
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")  # torchrun keeps this store for all attempts
        found = dist.TCPStore(host, port, is_master=False, wait_for_workers=False)
        nth = found.add(f"lmres/quorum/{attempt}/managers of {rank}", 1)  # this may not be the first one
        local_store = dist.PrefixStore(f"lmres/quorum/{attempt}/{nth}", found)
    digits = re.search(r"\d+$", replica_id or "")
    return RankPlace(slot=int(digits[0]) if digits else -1, rank=rank, ranks=ranks, local_store=local_store)


def join_replicas(
    place: RankPlace,
    store: Store,
    keys: Keys,
    address: str,
    rules: ReplicaRules,
    *,
    timeout_s: float,
    takes_over: bool = False,
    deletes: bool = False,
    ports: Ports = ANY,
    secret_file: str | None = None,
    lost_after_s: float = math.inf,
) -> Replicas:
    """Return this process's place among the replicas. It is no member until ``Replicas.enter``.

    ``address`` is this host's for the other replicas, and the heartbeat listens on one of ``ports`` there. States are
    signed with the secret in ``secret_file``. ``Membership`` explains the other arguments.
    """
    gloo.local_address = address
    if (session := agent_link.current()) is not None:
        gloo.on_wait = session.mark_progress
    life = uuid.uuid4().hex
    heartbeat = Heartbeat(address, ports)
    local = None
    pulses: tuple[str, ...] = (heartbeat.address,)
    if (shared := place.local_store) is not None:  # the ranks exchange their incarnation and their heartbeats
        shared.set_timeout(timedelta(seconds=_TIMEOUT_S))
        shared.set(f"pulse/{place.rank}", heartbeat.address)
        if place.rank == 0:
            shared.set("life", life)
        life = shared.get("life").decode()
        pulses = tuple(shared.get(f"pulse/{rank}").decode() for rank in range(place.ranks))
        local = DeviceGroup(dist.PrefixStore("local", shared), place.rank, place.ranks)
        local.outlast_stops()
    me = EpochMember(slot=place.slot, life=life, pulses=pulses)
    groups = f"{keys.quorum}groups/"
    membership = Membership(
        store.clone(),
        keys.of(Epoch),
        me,
        rank=place.rank,
        timeout_s=timeout_s,
        takes_over=takes_over,
        deletes=keys.base if deletes else "",
        groups=groups,
        lost_after_s=lost_after_s,
    )

    def open_store(prefix: str) -> RunStore:
        return RunStore(store.clone(), groups + prefix)

    return Replicas(membership, open_store, rules, local=local, secret=read_secret(secret_file), heartbeat=heartbeat)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaConnection:
    """What a ``Manager`` is connected to. ``lighthouse``: its settings, None if the store is no lighthouse."""

    replicas: Replicas
    store: StoreConnection
    lighthouse: LighthouseSettings | None = None

    def close(self) -> None:
        self.replicas.close()
        if self.store.supervisor is not None:
            self.store.supervisor.stop()
        self.store.store.bye(timeout_ms=1000)


def connect_replica(
    place: RankPlace,
    rules: ReplicaRules,
    *,
    timeout_s: float,
    lighthouse: str | None = None,
    connect_s: float | None = None,
    address: str | None = None,
) -> ReplicaConnection:
    """Connect to the store at ``LMRES_QUORUM_ENDPOINT``, which agents set, or else to the lighthouse.

    Args:
        rules: How the replicas train together. A lighthouse may ask for more replicas.
        timeout_s: How long a replica may be silent. A lighthouse may allow less.
        lighthouse: Its address, ``TORCHFT_LIGHTHOUSE`` by default.
        connect_s: How long the store may take to answer.
        address: This host's, for the other replicas.

    Raises:
        ConfigError: No store is named, or the address is not that of a lighthouse.
        StoreLost: The store does not answer.
    """
    run = os.environ.get(RUN, "quorum")
    endpoint = os.environ.get(ENDPOINT, "")
    config = {"timeout": _TIMEOUT_S if connect_s is None else connect_s, **split_conf(os.environ.get(CONF, ""))}
    lighthouse = "" if endpoint else lighthouse or os.environ.get(LIGHTHOUSE, "")
    if lighthouse:
        endpoint = joined(*host_and_port(lighthouse, f"{LIGHTHOUSE} or lighthouse_addr"))
        config["is_host"] = "false"
    if not endpoint:
        raise ConfigError(
            f"neither {LIGHTHOUSE} nor {ENDPOINT} is set. Start lmres lighthouse, and give the first its address."
            " Or give the second host:port, the same for all replicas: the first replica on that host starts the store"
        )
    address = os.environ.get(ADDRESS, address)
    options = parse_options(endpoint=endpoint, run_id=run, min_nodes=1, max_nodes=2, local_addr=address, config=config)
    folder = default_state_dir(run_id=run, node_id="replicas")
    if options.is_host is not False:  # the store may write there; all processes of this host share it, so it stays
        folder = prepare_state_dir(folder)
    try:
        found = connect(options, client_id=uuid.uuid4().hex, state_dir=folder, heartbeat_timeout_s=None)
    except StoreLost:
        if lighthouse:
            why = f"no lighthouse has answered at {lighthouse} within {options.timeout_s:g} s"
            raise NoLighthouse(f"{why}: start lmres lighthouse there, or correct the address") from None
        raise
    settings = settings_of(found.store, lighthouse) if lighthouse else None
    if settings is not None:
        timeout_s = max(_LEAST_SILENCE_S, min(timeout_s, settings.heartbeat_timeout_ms / 1000))
        rules = replace(rules, least=max(rules.least, settings.min_replicas))
    replicas = join_replicas(
        place,
        found.store,
        Keys(run=options.run_key),
        found.address,
        rules,
        timeout_s=timeout_s,
        deletes=options.store.type == "etcd" and options.is_host is not False,  # agents pass False, and delete them
        ports=options.ports,
        secret_file=options.store.secret_file,
        lost_after_s=options.read_timeout_s,
    )
    return ReplicaConnection(replicas=replicas, store=found, lighthouse=settings)


def leave(replicas: Replicas, *, has_failed: bool = False) -> None:
    """End this process's part in the training. A program that ends with an error has not finished."""
    error = sys.exc_info()[1]
    is_exit = isinstance(error, SystemExit) and not error.code  # on its way through a ``finally``
    has_finished = not has_failed and (error is None or is_exit) and not hasattr(sys, "last_type")
    has_finished = has_finished and not replicas.is_new  # it came too late
    if (session := agent_link.current()) is not None and session.signals is not None:
        has_finished = has_finished and not session.signals.is_interrupted
    if has_finished:
        replicas.finish()
    replicas.membership.leave(has_finished=has_finished)
    replicas.stop()
