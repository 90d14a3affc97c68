"""The ``tcp`` store type, and ``file``, which is ``tcp`` on a single host.

Exactly one agent can bind the endpoint's port, and that agent starts the store process. The other agents wait until the
store responds.

The endpoint's name is resolved again for each attempt: a restarted pod has a new address, but its name resolves to the
old address for a while, even on the pod itself. Once the store has responded, its address is pinned, which makes the
run independent of DNS. If nothing answers there, an agent looks for a new store (``lmres.store.tcp.following``).
"""

import contextlib
import logging
import subprocess
import time
from pathlib import Path

from msgspec import structs

from lmres.errors import ConfigError, StoreLost, StoreUnavailable
from lmres.store import DEFAULT_TCP_PORT
from lmres.store.address import StoreAddress
from lmres.store.api import StoreClient
from lmres.store.backends.store_type import OptionReader, StoreCaller, StoreType
from lmres.store.connection import MAX_RETRY_S, PROBE_TIMEOUT_MS, ConnectRequest, StoreConnection, wait_for_store
from lmres.store.run_secret import PROBE_CLIENT_ID, FoundSecret, SecretChoice, warn_if_exposed
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.following import FollowingTcpStore
from lmres.store.tcp.joining import NotAdmitted, RefusalTimer, prove_or_ask, prove_secret
from lmres.system.addresses import current_addresses, is_local_endpoint, is_loopback_host, local_addresses, resolve
from lmres.system.advice import option_names
from lmres.system.auth import read_secret
from lmres.system.container import store_ends_with_agent
from lmres.system.user_secret import keep_run_secret, renew_if_exposed

log = logging.getLogger("lmres")

PORT_IN_USE_TIMEOUT_S = 20.0
"""Time after which ``lmres run`` assumes that another program owns a busy local port on which no store responds."""


class TcpStoreType(StoreType):
    """An in-memory store in a process that one agent starts."""

    name = "tcp"
    summary = "`tcp` (default)"
    default_port = DEFAULT_TCP_PORT
    is_hosted_by_one_agent = True
    hands_out_secret = True
    outlives_run = False

    def open(self, address: StoreAddress, caller: StoreCaller) -> StoreClient:
        client = FollowingTcpStore if address.follows_new_store else TcpStore
        return client(address.endpoints[0], client_id=caller.client_id, role=caller.role, secret=caller.secret)

    def connect(self, request: ConnectRequest) -> StoreConnection:
        """Connect to the store, and start its process if this agent can bind the endpoint."""
        deadline_s = time.monotonic() + request.timeout_s
        try:
            addresses = resolve(request.host, timeout_s=min(request.timeout_s, request.join_timeout_s))
        except StoreUnavailable as error:
            raise StoreLost(str(error)) from error
        client = FollowingTcpStore if request.store.follows_new_store else TcpStore
        store = client(request.store.endpoints[0], client_id=request.client_id, addresses=addresses)
        store.access.host_addresses = tuple(local_addresses())

        joiner = _TcpJoiner(request, store, deadline_s)
        remaining_s = max(1.0, deadline_s - time.monotonic())
        wait_for_store(store, request, remaining_s, prepare=joiner.attempt, hint=joiner.hint)
        secret_file = joiner.adopt_run_secret()
        if isinstance(store, FollowingTcpStore) and store.access.run_secret is not None:
            store.get_candidates = request.secrets.candidates

        ends_store = joiner.server is not None and store_ends_with_agent()
        if ends_store:
            log.debug("the store exits with this agent: if this agent is preempted, the run saves its state and stops")
        return StoreConnection(
            store,
            request.address_for_peers(store.local_address() or store.addresses[0]),
            request.client_id,
            secret_file,
            store.secret,
            server=joiner.server,
            store_exits_with_agent=ends_store,
            is_on_store_host=joiner.is_on_store_host,
            access=store.access,
        )

    def find_secret(self, address: StoreAddress, sealed_key: str, timeout_ms: int) -> FoundSecret:
        """Find the secret of a running job through the store's handshake."""
        with contextlib.closing(TcpStore(address.endpoints[0], client_id=PROBE_CLIENT_ID, role="observer")) as store:
            if address.finds_secret:
                prove_secret(store, SecretChoice().candidates(address.secret_dirs), timeout_ms=timeout_ms)
            else:
                store.secret = read_secret(address.secret_file)
                store.connect_probe(timeout_ms=timeout_ms)
            secret = store.access.run_secret or store.secret
            return FoundSecret(secret=secret, is_private=secret is not None and store.access.is_private)


class FileStoreType(TcpStoreType):
    """Accepts the options of torch's file store, and runs a ``tcp`` store on a loopback port instead."""

    name = "file"
    summary = "`file` is `tcp` for agents on one host, with a path as the endpoint"
    has_path_endpoint = True

    def read_options(self, address: StoreAddress, reader: OptionReader, read_timeout_s: float) -> StoreAddress:
        return structs.replace(address, type=TcpStoreType.name)


class _TcpJoiner:
    """The attempts of one agent to start or join a ``tcp`` store.

    Attributes:
        server: The store process, if this agent has started it.
        secret_file: The file whose secret the store has accepted, if any.
    """

    def __init__(self, request: ConnectRequest, store: TcpStore, deadline_s: float) -> None:
        self._request = request
        self._store = store
        self._state_dir = request.state_dir
        self._secrets = request.secrets
        self._start_s = time.monotonic()
        self._refusals = RefusalTimer(deadline_s - 2 * MAX_RETRY_S, request.heartbeat_timeout_s)
        self.server: subprocess.Popen[bytes] | None = None
        self.secret_file = request.secrets.own

    @property
    def is_on_store_host(self) -> bool:
        return self.server is not None or is_local_endpoint(self._store.addresses, override=self._request.is_host)

    def attempt(self) -> None:
        """Start the store if that is up to this host, and find its secret. Raises StoreUnavailable to be repeated."""
        request = self._request
        store = self._store
        store.addresses = current_addresses(request.host) or store.addresses
        if self.server is None and self.is_on_store_host:
            self._start_server()
        if not request.store.finds_secret:
            store.secret = read_secret(self.secret_file)
            return

        try:
            timeout_ms = min(PROBE_TIMEOUT_MS, round(request.timeout_s * 1000))
            self.secret_file = prove_or_ask(store, self._secrets.candidates(), timeout_ms=timeout_ms)
        except NotAdmitted as error:
            raise self._refusals.error_for(error) from error

    def _start_server(self) -> None:
        # Imported here, because commands load this module too, and never start a store.
        from lmres.store.tcp.host_list import write_host_list
        from lmres.store.tcp.server import bind_endpoint, start_server

        request = self._request
        secrets = self._secrets
        listener = bind_endpoint(self._store.addresses, request.port, is_public=not is_loopback_host(request.host))
        if listener is not None:  # None if another process has bound the port.
            if secrets.user_files and secrets.shared_file is not None:
                renew_if_exposed(Path(secrets.shared_file))
            self.server = start_server(
                listener,
                log_path=self._state_dir / "store.log",
                secret_file=secrets.own,
                user_secret_files=secrets.user_files,
                hosts_file=write_host_list(request.listed_hosts, self._state_dir),
            )
        elif request.launch_group is not None and time.monotonic() - self._start_s > PORT_IN_USE_TIMEOUT_S:
            raise ConfigError(
                f"the address {request.endpoint} is already in use by another program. Stop that program, or "
                f"choose another port with --master-port or {option_names().endpoint}"
            )

    def hint(self) -> str:
        """Return advice for a store that does not answer."""
        if self.is_on_store_host:
            return ""
        endpoint_addresses = ", ".join(self._store.addresses)
        host_addresses = ", ".join(sorted(local_addresses()))
        return (
            f". The endpoint resolves to {endpoint_addresses}; this host's addresses are {host_addresses}, so it does "
            f"not host the store. If it should, {option_names().add_conf('is_host=true')}"
        )

    def adopt_run_secret(self) -> str | None:
        """Let the connected client use the run's secret, and return a private file with it for the vault."""
        store = self._store
        shared_file = self._secrets.shared_file
        uses_shared_file = shared_file is not None and self.secret_file == shared_file
        if uses_shared_file or self.server is not None:
            warn_if_exposed(shared_file)
        if store.secret is None or (store.access.run_secret is None and not uses_shared_file):
            return self.secret_file
        store.secret = store.access.run_secret or store.secret
        return keep_run_secret(store.secret)
