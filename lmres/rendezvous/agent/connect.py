"""Connect this agent to the run's store, and start the store if this host is an endpoint.

With ``tcp``, exactly one agent can bind the endpoint's port, and it starts the store process. All others connect, and
wait until the store answers. With ``etcd``, the hosts of the endpoints start its members if there are none
(``lmres.store.etcd.embedded``). If another program answers at the endpoint, that is a configuration error.

The endpoint's name is resolved for each attempt: a pod that was started again has a new address, and for a while its
name gives the old one, also on that pod. Once the ``tcp`` store has answered, its address is kept. It can not move
without losing its records, and the run then does not depend on the name service.
"""

import logging
import math
import random
import subprocess
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from lmres.errors import ConfigError, StoreDenied, StoreLost, StoreProtocolError, StoreUnavailable
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol.records import RunConfig, RunKeys
from lmres.store.api import Get, StoreClient, Txn
from lmres.store.etcd.client import EtcdStore
from lmres.store.etcd.embedded.supervisor import MemberSupervisor
from lmres.store.signed import is_signed
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.server import bind_endpoint, start_server
from lmres.system.addresses import (
    advertised_address,
    current_addresses,
    is_local_endpoint,
    is_loopback_host,
    local_addresses,
    resolve,
)
from lmres.system.auth import Secret, read_secret
from lmres.system.container import store_ends_with_agent

log = logging.getLogger("lmres")

PROBE_TIMEOUT_MS = 5_000
FIRST_RETRY_S = 0.05
MAX_RETRY_S = 0.5
LOG_AFTER_S = 10.0
"""So long a wait for the store is not logged, because its host may start a moment later."""
PORT_IN_USE_TIMEOUT_S = 20.0
"""Under ``lmres run``, a local port on which no store answers for this long belongs to another program."""
ETCD_QUORUM_HINT = (
    ". A majority of these etcd members must be running: start an agent on each of their hosts (the agent starts the "
    "member), or point --rdzv-endpoint at a running etcd cluster"
)


@dataclass(frozen=True, slots=True)
class StoreConnection:
    """An agent's connection to the store.

    ``server``: the store process, if this agent started it. ``supervisor``: replaces lost members of etcd.
    ``address``: this host's address for its peers. ``secret``: that of the run. ``store_exits_with_agent``: that store process is
    killed when this agent ends.
    """

    store: StoreClient
    address: str
    client_id: str
    """The agent's first incarnation."""
    secret: Secret | None = None
    server: subprocess.Popen[bytes] | None = None
    supervisor: MemberSupervisor | None = None
    store_exits_with_agent: bool = False


def new_incarnation() -> str:
    return uuid.uuid4().hex[:16]


def connect(
    options: AgentOptions, *, client_id: str, state_dir: Path, heartbeat_timeout_s: float | None
) -> StoreConnection:
    """Connect to the store. ``heartbeat_timeout_s``: None if this process writes no heartbeats there. Raises
    ConfigError, or StoreLost if the store does not answer in time."""
    secret = read_secret(options.store.secret_file)  # a problem with it must be known before anything starts
    if options.store.type == "tcp":
        return _connect_tcp(options, client_id, state_dir, secret)

    store = EtcdStore(options.store, client_id=client_id, secret=secret)
    supervisor = None
    prepare = None
    if options.store.etcd.user is None and not options.store.etcd.has_tls:  # these belong to a cluster that exists
        supervisor = MemberSupervisor(
            store=store,
            max_nodes=options.max_nodes,
            is_host=options.is_host,
            etcd_binary=options.etcd_binary,
            read_timeout_s=options.read_timeout_s,
            secret=secret,
            state_dir=state_dir,
            idle_timeout_s=10 + 2 * (heartbeat_timeout_s or 5.0),
            has_heartbeats=heartbeat_timeout_s is not None,
        )
        prepare = supervisor.poll

    _wait_for_store(store, options, options.timeout_s, prepare=prepare, hint=lambda: ETCD_QUORUM_HINT)
    if secret is None:
        _check_unsigned(store, options.run_key)
    address = _address_for_peers(options, store.local_address() or "")
    if supervisor is not None:
        supervisor.start(address)
    return StoreConnection(store, address, client_id, secret, supervisor=supervisor)


def _connect_tcp(options: AgentOptions, client_id: str, state_dir: Path, secret: Secret | None) -> StoreConnection:
    start_s = time.monotonic()
    try:
        addresses = resolve(options.host, timeout_s=min(options.timeout_s, options.join_timeout_s))
    except StoreUnavailable as error:
        raise StoreLost(str(error)) from error
    store = TcpStore(options.store.endpoints[0], client_id=client_id, addresses=addresses, secret=secret)
    server: subprocess.Popen[bytes] | None = None
    resolved_s = time.monotonic()

    def prepare() -> None:
        nonlocal server
        store.addresses = current_addresses(options.host) or store.addresses
        if server is None and is_local_endpoint(store.addresses, override=options.is_host):
            listener = bind_endpoint(store.addresses, options.port, is_public=not is_loopback_host(options.host))
            if listener is not None:  # else another process has the port
                server = start_server(listener, log_path=state_dir / "store.log", secret_file=options.store.secret_file)
            elif options.launch_group is not None and time.monotonic() - resolved_s > PORT_IN_USE_TIMEOUT_S:
                raise ConfigError(
                    f"the address {options.endpoint} is already in use by another program. Stop that program, or "
                    "choose another port with --master-port or --rdzv-endpoint"
                )

    def hint() -> str:
        if is_local_endpoint(store.addresses, override=options.is_host):
            return ""
        endpoint_addresses = ", ".join(store.addresses)
        host_addresses = ", ".join(sorted(local_addresses()))
        return (
            f". The endpoint resolves to {endpoint_addresses}; this host's addresses are {host_addresses}, so it does "
            "not host the store. If it should, pass --rdzv-conf=is_host=true"
        )

    remaining_s = options.timeout_s - (time.monotonic() - start_s)
    _wait_for_store(store, options, max(1.0, remaining_s), prepare=prepare, hint=hint)

    address = _address_for_peers(options, store.local_address() or store.addresses[0])
    ends_store = server is not None and store_ends_with_agent()
    if ends_store:
        log.debug("the store exits with this agent: if this agent is preempted, the run saves its state and stops")
    return StoreConnection(store, address, client_id, secret, server=server, store_exits_with_agent=ends_store)


def _address_for_peers(options: AgentOptions, connected_address: str) -> str:
    return advertised_address(
        local_addr=options.local_addr, endpoint_host=options.host, connected_address=connected_address
    )


def _check_unsigned(store: StoreClient, run: str) -> None:
    """Raise ConfigError if the other agents of the run have a secret. They would ignore this one, and it them."""
    txn = Txn(success=(Get(key=RunKeys(run=run).key(RunConfig)),))
    try:
        (entries,) = store.transact(txn, timeout_ms=PROBE_TIMEOUT_MS).reads
    except StoreUnavailable:
        return  # the next request deals with that
    if entries and is_signed(entries[0].value):
        raise ConfigError("secret_file: missing; the other agents of this run have one. Give every agent the same file")


def _wait_for_store(
    store: StoreClient,
    options: AgentOptions,
    timeout_s: float,
    *,
    prepare: Callable[[], None] | None,
    hint: Callable[[], str],
) -> None:
    """Wait until the store answers, at most ``timeout_s``. ``prepare`` is called before each attempt. ``hint``: what
    may be wrong if it does not answer."""
    deadline_s = time.monotonic() + timeout_s
    log_at_s = time.monotonic() + min(LOG_AFTER_S, timeout_s / 3)
    backoff_s = FIRST_RETRY_S
    while True:
        try:
            if prepare is not None:
                prepare()
            remaining_ms = round((deadline_s - time.monotonic()) * 1000)
            store.connect_probe(timeout_ms=min(PROBE_TIMEOUT_MS, max(100, remaining_ms)))
            return
        except (StoreProtocolError, StoreDenied) as error:
            raise ConfigError(f"--rdzv-endpoint={options.endpoint}: {error}") from error
        except StoreUnavailable as error:
            if time.monotonic() >= deadline_s:
                store.close()
                message = f"no store answered at --rdzv-endpoint={options.endpoint} within {timeout_s:.0f} s: {error}"
                raise StoreLost(message + hint()) from error
            if time.monotonic() >= log_at_s:
                log_at_s = math.inf
                log.info("waiting for the store at %s, for up to %.0f s (%s)", options.endpoint, timeout_s, error)
        time.sleep(random.uniform(0, backoff_s))
        backoff_s = min(2 * backoff_s, MAX_RETRY_S)
