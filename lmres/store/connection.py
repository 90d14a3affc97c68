"""What an agent needs to connect to a store of any type, the resulting connection, and the wait for it."""

import logging
import math
import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from lmres.errors import ConfigError, StoreDenied, StoreLost, StoreProtocolError, StoreUnavailable
from lmres.store.address import StoreAddress
from lmres.store.api import StoreClient
from lmres.store.run_secret import SecretChoice
from lmres.store.tcp.client import StoreAccess
from lmres.system.addresses import advertised_address
from lmres.system.advice import option_names
from lmres.system.auth import Secret

log = logging.getLogger("lmres")

PROBE_TIMEOUT_MS = 5_000
FIRST_RETRY_S = 0.05
MAX_RETRY_S = 0.5
LOG_AFTER_S = 10.0
"""Delay before a wait for the store is logged. A short wait is normal, since the store's host may start later."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectRequest:
    """The settings with which one process connects to the store, and starts it if necessary.

    Attributes:
        store: The store's address.
        endpoint: The endpoint as the user wrote it, for messages.
        client_id: The id by which the store identifies this client.
        state_dir: The directory for the files of a store that is started here.
        secrets: The secret files to use.
        secret: The content of ``secrets.own``.
        sealed_key: The key of a record that every run has. Only the run's secret opens it.
        hosting_options: The values of the store type's options that are marked ``is_for_hosting``, by key.
        is_host: Whether this process may start the store, or None to decide by the endpoint.
        local_addr: The address that the user has chosen for this host, if any.
        launch_group: The launch group, if ``lmres run`` has chosen the endpoint.
        listed_hosts: The only hosts that may be admitted without a proof. If it is empty, any host may be.
        max_nodes: The largest number of nodes.
        timeout_s: How long to wait for the store to start.
        join_timeout_s: How long the run waits for a node.
        read_timeout_s: How long a running agent tolerates a store that does not respond.
        heartbeat_timeout_s: The lease timeout, or None if this process sends no heartbeats to the store.
    """

    store: StoreAddress
    endpoint: str
    client_id: str
    state_dir: Path
    secrets: SecretChoice
    secret: Secret | None
    sealed_key: str
    hosting_options: Mapping[str, str]
    is_host: bool | None
    local_addr: str | None
    launch_group: str | None
    listed_hosts: tuple[str, ...]
    max_nodes: int
    timeout_s: float
    join_timeout_s: float
    read_timeout_s: float
    heartbeat_timeout_s: float | None

    @property
    def host(self) -> str:
        """The host of the first endpoint."""
        host, _ = self.store.endpoints[0]
        return host

    @property
    def port(self) -> int:
        _, port = self.store.endpoints[0]
        return port

    def address_for_peers(self, connected_address: str) -> str:
        """Return the address that this host advertises, given its address on the connection to the store."""
        return advertised_address(
            local_addr=self.local_addr, endpoint_host=self.host, connected_address=connected_address
        )


class StoreSupervisor(Protocol):
    """Keeps a store that the agents have started running."""

    def stop(self) -> None:
        """Stop supervising, because this agent is leaving."""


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
        supervisor: Replaces lost members of a cluster that the agents have started.
        store_exits_with_agent: Whether ``server`` is killed when this agent exits.
        is_on_store_host: Whether the store's only process runs on this host, even if another agent started it.
        access: What a store that hands out the secret says about who can join the run.
    """

    store: StoreClient
    address: str
    client_id: str
    secret_file: str | None = None
    secret: Secret | None = None
    server: subprocess.Popen[bytes] | None = None
    supervisor: StoreSupervisor | None = None
    store_exits_with_agent: bool = False
    is_on_store_host: bool = False
    access: StoreAccess = field(default_factory=StoreAccess)

    def is_private(self) -> bool:
        """Return whether only the user's processes can have written what this agent has read from the store so far."""
        return self.secret is not None and self.access.is_private


class ProbedService(Protocol):
    """The part of a ``StoreClient`` that ``wait_for_store`` uses."""

    def connect_probe(self, *, timeout_ms: int) -> None: ...

    def close(self) -> None: ...


def wait_for_store(
    store: ProbedService,
    request: ConnectRequest,
    timeout_s: float,
    *,
    prepare: Callable[[], None] | None,
    hint: Callable[[], str],
) -> None:
    """Probe the store with exponential backoff until it responds.

    Args:
        store: The client to connect. It is closed on a timeout.
        request: The agent's launch options, for the endpoint in messages.
        timeout_s: The maximum time to wait.
        prepare: Called before each attempt, for example to start the store.
        hint: Returns troubleshooting advice to append to the timeout message.

    Raises:
        ConfigError: If the endpoint speaks another protocol or denies access.
        StoreLost: If the timeout expires.
    """
    import tenacity  # not at the top, because workers and commands import this module and do not wait

    deadline_s = time.monotonic() + timeout_s
    log_at_s = time.monotonic() + min(LOG_AFTER_S, timeout_s / 3)

    def probe() -> None:
        if prepare is not None:
            prepare()
        remaining_ms = round((deadline_s - time.monotonic()) * 1000)
        store.connect_probe(timeout_ms=min(PROBE_TIMEOUT_MS, max(100, remaining_ms)))

    def log_once(state: tenacity.RetryCallState) -> None:
        nonlocal log_at_s
        if state.outcome is not None and time.monotonic() >= log_at_s:
            log_at_s = math.inf
            error = state.outcome.exception()
            log.info("waiting for the store at %s, for up to %.0f s (%s)", request.endpoint, timeout_s, error)

    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(StoreUnavailable) & tenacity.retry_if_not_exception_type(StoreDenied),
        wait=tenacity.wait_random_exponential(multiplier=FIRST_RETRY_S, max=MAX_RETRY_S),
        stop=tenacity.stop_after_delay(timeout_s),
        before_sleep=log_once,
        reraise=True,
    )
    try:
        retrying(probe)
    except (StoreProtocolError, StoreDenied) as error:
        raise ConfigError(f"{option_names().endpoint}={request.endpoint}: {error}") from error
    except StoreUnavailable as error:
        store.close()
        endpoint = f"{option_names().endpoint}={request.endpoint}"
        raise StoreLost(f"no store answered at {endpoint} within {timeout_s:.0f} s: {error}{hint()}") from error
