"""Connect this agent to the run's store, and start the store if this host is an endpoint.

With ``tcp``, exactly one agent can bind the endpoint's port, and that agent starts the store process. The other agents
wait until the store responds. With ``etcd``, the endpoint hosts start the etcd members unless a cluster is already
running (``lmres.store.etcd.embedded``). An unrelated service at the endpoint is a configuration error.

The endpoint's name is resolved again for each attempt: a restarted pod has a new address, but its name resolves to the
old address for a while, even on the pod itself. Once a ``tcp`` store has responded, its address is pinned. That store
cannot move without losing its records, and pinning makes the run independent of DNS.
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

from lmres.errors import ConfigError, StoreDenied, StoreLost, StoreProtocolError, StoreSecretMismatch, StoreUnavailable
from lmres.rendezvous.agent.secret import SecretChoice, choose_secret, find_secret_file, with_secret_file
from lmres.rendezvous.options import AgentOptions
from lmres.store.address import StoreAddress
from lmres.store.api import StoreClient
from lmres.store.etcd.client import EtcdStore
from lmres.store.etcd.embedded.supervisor import MemberSupervisor
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.offer import send_offer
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
"""Delay before a wait for the store is logged. A short wait is normal, since the store's host may start later."""
PORT_IN_USE_TIMEOUT_S = 20.0
"""Time after which ``lmres run`` assumes that another program owns a busy local port on which no store responds."""
ETCD_QUORUM_HINT = (
    ". A majority of these etcd members must be running: start an agent on each of their hosts (the agent starts the "
    "member), or point --rdzv-endpoint at a running etcd cluster"
)


@dataclass(frozen=True, slots=True)
class StoreConnection:
    """An agent's connection to the store.

    Attributes:
        store: The connected client.
        address: The address that this host advertises to its peers.
        client_id: The id of the store client, which is also the agent's first incarnation.
        secret_file: The file with the run's secret, if it has one.
        secret: The content of that file.
        server: The store process, if this agent started it.
        supervisor: Replaces lost members of an embedded etcd cluster.
        store_exits_with_agent: Whether ``server`` is killed when this agent exits.
        is_on_store_host: Whether the ``tcp`` store runs on this host, even if another agent started it.
    """

    store: StoreClient
    address: str
    client_id: str
    secret_file: str | None = None
    secret: Secret | None = None
    server: subprocess.Popen[bytes] | None = None
    supervisor: MemberSupervisor | None = None
    store_exits_with_agent: bool = False
    is_on_store_host: bool = False


def new_incarnation() -> str:
    """Return a random id for one registration of an agent."""
    return uuid.uuid4().hex[:16]


def connect(
    options: AgentOptions,
    *,
    client_id: str,
    state_dir: Path,
    heartbeat_timeout_s: float | None,
    secrets: SecretChoice | None = None,
) -> StoreConnection:
    """Connect to the run's store, starting it first if this host must host it.

    Args:
        options: The agent's launch options.
        client_id: The id by which the store identifies this client.
        state_dir: The directory for the files of a store that is started here.
        heartbeat_timeout_s: The lease timeout, or None if this process sends no heartbeats to the store.
        secrets: The secrets to use. By default, they follow from ``options``.

    Raises:
        ConfigError: If the secret is unusable or rejected, or another program occupies the endpoint.
        StoreLost: If the store does not respond in time.
    """
    if secrets is None:
        secrets = choose_secret(options.store, min_nodes=options.min_nodes, max_nodes=options.max_nodes)
    secret = read_secret(secrets.own)  # Validate the secret before starting any process.
    if options.store.type == "tcp":
        return _connect_tcp(options, client_id, state_dir, secrets)

    store = EtcdStore(with_secret_file(options.store, secrets.own), client_id=client_id, secret=secret)
    supervisor = None
    prepare = None
    if options.store.etcd.may_be_embedded:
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
    _check_signature(store.address)
    address = _address_for_peers(options, store.local_address() or "")
    if supervisor is not None:
        supervisor.start(address)
    return StoreConnection(store, address, client_id, secrets.own, secret, supervisor=supervisor)


def _connect_tcp(options: AgentOptions, client_id: str, state_dir: Path, secrets: SecretChoice) -> StoreConnection:
    """Connect to a ``tcp`` store, and start its process if this agent can bind the endpoint."""
    start_s = time.monotonic()
    try:
        addresses = resolve(options.host, timeout_s=min(options.timeout_s, options.join_timeout_s))
    except StoreUnavailable as error:
        raise StoreLost(str(error)) from error
    store = TcpStore(options.store.endpoints[0], client_id=client_id, addresses=addresses)
    server: subprocess.Popen[bytes] | None = None
    secret_file = secrets.own
    resolved_s = time.monotonic()

    def prepare() -> None:
        nonlocal server, secret_file
        store.addresses = current_addresses(options.host) or store.addresses
        if server is None and is_local_endpoint(store.addresses, override=options.is_host):
            listener = bind_endpoint(store.addresses, options.port, is_public=not is_loopback_host(options.host))
            if listener is not None:  # None if another process has bound the port.
                log_path = state_dir / "store.log"
                server = start_server(
                    listener, log_path=log_path, secret_file=secrets.own, accepts_offer=secrets.is_tentative
                )
            elif options.launch_group is not None and time.monotonic() - resolved_s > PORT_IN_USE_TIMEOUT_S:
                raise ConfigError(
                    f"the address {options.endpoint} is already in use by another program. Stop that program, or "
                    "choose another port with --master-port or --rdzv-endpoint"
                )
        secret_file = secrets.own
        if server is None and options.store.finds_secret:
            secret_file = _find_or_offer_secret(options, store.addresses, secrets)
        store.secret = read_secret(secret_file)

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
    is_local = server is not None or is_local_endpoint(store.addresses, override=options.is_host)
    return StoreConnection(
        store,
        address,
        client_id,
        secret_file,
        store.secret,
        server=server,
        store_exits_with_agent=ends_store,
        is_on_store_host=is_local,
    )


def _find_or_offer_secret(options: AgentOptions, addresses: tuple[str, ...], secrets: SecretChoice) -> str | None:
    """Return the secret file for a store that another process has started. Raises StoreUnavailable after an offer."""
    timeout_ms = min(PROBE_TIMEOUT_MS, round(options.timeout_s * 1000))
    try:
        return find_secret_file(options.store, secrets.accepted, timeout_ms=timeout_ms, ip_addresses=addresses)
    except StoreSecretMismatch as error:
        if secrets.is_tentative and send_offer(addresses, options.port, secrets.secrets.values()):
            raise StoreUnavailable("its host is changing to a secret that this host can read, or to none") from error
        raise


def _address_for_peers(options: AgentOptions, connected_address: str) -> str:
    return advertised_address(
        local_addr=options.local_addr, endpoint_host=options.host, connected_address=connected_address
    )


def _check_signature(address: StoreAddress) -> None:
    """Raise ConfigError if the records in etcd have another secret, because the agents would ignore each other."""
    try:
        find_secret_file(address, [address.secret_file])
    except StoreSecretMismatch as error:
        found = "missing; the other agents of this run have one"
        if address.secret_file is not None:
            found = f"the other agents of this run do not have the secret in {address.secret_file}"
        raise ConfigError(
            f"secret_file: {found}. Give every agent the same file (see lmres secret), or secret_file=none"
        ) from error
    except StoreUnavailable:
        return  # The next request handles the outage.


def _wait_for_store(
    store: StoreClient,
    options: AgentOptions,
    timeout_s: float,
    *,
    prepare: Callable[[], None] | None,
    hint: Callable[[], str],
) -> None:
    """Probe the store with exponential backoff until it responds.

    Args:
        store: The client to connect. It is closed on a timeout.
        options: The agent's launch options, for the endpoint in messages.
        timeout_s: The maximum time to wait.
        prepare: Called before each attempt, for example to start the store.
        hint: Returns troubleshooting advice to append to the timeout message.

    Raises:
        ConfigError: If the endpoint speaks another protocol or denies access.
        StoreLost: If the timeout expires.
    """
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
