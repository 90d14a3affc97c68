"""The ``tcp`` store type, and ``file``, which is ``tcp`` on a single host.

Exactly one agent can bind the endpoint's port, and that agent starts the store process. The other agents wait until the
store responds.

The endpoint's name is resolved again for each attempt: a restarted pod has a new address, but its name resolves to the
old address for a while, even on the pod itself. Once the store has responded, its address is pinned. The store cannot
move without losing its records, and pinning makes the run independent of DNS.

A process that joins tries the secrets that it can read. The handshake is the probe of what its host shares with the
first host. If no secret fits, the process asks the store, which ``lmres.store.tcp.admission`` decides.
"""

import contextlib
import logging
import math
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path

from msgspec import structs

from lmres.errors import ConfigError, StoreLost, StoreSecretMismatch, StoreUnavailable
from lmres.store.address import StoreAddress
from lmres.store.api import StoreClient
from lmres.store.backends.store_type import OptionReader, StoreCaller, StoreType
from lmres.store.connection import MAX_RETRY_S, PROBE_TIMEOUT_MS, ConnectRequest, StoreConnection, wait_for_store
from lmres.store.run_secret import PROBE_CLIENT_ID, FoundSecret, SecretChoice, describe_mismatch, warn_if_exposed
from lmres.store.tcp.admission import Refusal
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.server import bind_endpoint, start_server
from lmres.system.addresses import current_addresses, is_local_endpoint, is_loopback_host, local_addresses, resolve
from lmres.system.advice import option_names
from lmres.system.auth import Secret, read_secret
from lmres.system.container import store_ends_with_agent
from lmres.system.user_secret import keep_run_secret, renew_if_exposed

log = logging.getLogger("lmres")

PORT_IN_USE_TIMEOUT_S = 20.0
"""Time after which ``lmres run`` assumes that another program owns a busy local port on which no store responds."""
REFUSAL_TIMEOUTS_S = {Refusal.AGENT_HOST: 35.0, Refusal.FULL: 35.0, Refusal.NOT_NEEDED: math.inf}
"""How long an agent repeats a refused request for the secret. The store notices a dead host within 30 s."""
_SAME_HOST = "an agent of the run is on this host, but belongs to another user or has another home"
_REFUSAL_REASONS = {
    Refusal.STORE_HOST: _SAME_HOST,
    Refusal.AGENT_HOST: _SAME_HOST,
    Refusal.NOT_NEEDED: "the run's hosts share a secret that this host cannot read, and it would only be a standby",
    Refusal.FULL: "the run already has all its hosts",
}


class NotAdmitted(StoreSecretMismatch):
    """This process has none of the run's secrets, and the store has refused to give it one."""

    def __init__(self, refusal: Refusal) -> None:
        self.refusal = refusal
        self.reason = _REFUSAL_REASONS.get(refusal, "")
        super().__init__(describe_mismatch(self.reason))


class TcpStoreType(StoreType):
    """An in-memory store in a process that one agent starts."""

    name = "tcp"
    summary = "`tcp` (default)"
    default_port = 29400  # as for torch's c10d rendezvous backend
    is_hosted_by_one_agent = True
    hands_out_secret = True
    outlives_run = False

    def open(self, address: StoreAddress, caller: StoreCaller) -> StoreClient:
        return TcpStore(address.endpoints[0], client_id=caller.client_id, role=caller.role, secret=caller.secret)

    def connect(self, request: ConnectRequest) -> StoreConnection:
        """Connect to the store, and start its process if this agent can bind the endpoint."""
        deadline_s = time.monotonic() + request.timeout_s
        try:
            addresses = resolve(request.host, timeout_s=min(request.timeout_s, request.join_timeout_s))
        except StoreUnavailable as error:
            raise StoreLost(str(error)) from error
        store = TcpStore(request.store.endpoints[0], client_id=request.client_id, addresses=addresses)
        store.access.host_addresses = tuple(sorted(local_addresses(), key=lambda address: (":" in address, address)))

        joiner = _TcpJoiner(request, store)
        remaining_s = max(1.0, deadline_s - time.monotonic())
        wait_for_store(store, request, remaining_s, prepare=lambda: joiner.attempt(deadline_s), hint=joiner.hint)
        secret_file = joiner.adopt_run_secret()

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

    def find_secret(self, address: StoreAddress, signed_key: str, timeout_ms: int) -> FoundSecret:
        """Find the secret of a running job through the store's handshake."""
        with contextlib.closing(TcpStore(address.endpoints[0], client_id=PROBE_CLIENT_ID, role="observer")) as store:
            if address.finds_secret:
                join_tcp_store(store, SecretChoice().candidates(address.secret_dirs), timeout_ms=timeout_ms)
            else:
                store.secret = read_secret(address.secret_file)
                store.connect_probe(timeout_ms=timeout_ms)
            secret = store.access.run_secret or store.secret
            return FoundSecret(secret=secret, is_private=secret is not None and store.access.opened_for is None)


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

    def __init__(self, request: ConnectRequest, store: TcpStore) -> None:
        self._request = request
        self._store = store
        self._state_dir = request.state_dir
        self._secrets = request.secrets
        self._start_s = time.monotonic()
        self._first_refusals_s: dict[Refusal, float] = {}
        self.server: subprocess.Popen[bytes] | None = None
        self.secret_file = request.secrets.own

    @property
    def is_on_store_host(self) -> bool:
        return self.server is not None or is_local_endpoint(self._store.addresses, override=self._request.is_host)

    def attempt(self, deadline_s: float) -> None:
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
            self.secret_file = join_tcp_store(store, self._secrets.candidates(), timeout_ms=timeout_ms)
        except NotAdmitted as error:
            now_s = time.monotonic()
            refused_s = now_s - self._first_refusals_s.setdefault(error.refusal, now_s)
            if refused_s >= REFUSAL_TIMEOUTS_S.get(error.refusal, 0.0) or now_s > deadline_s - 2 * MAX_RETRY_S:
                raise
            raise StoreUnavailable(f"it does not admit this host yet: {error.reason}") from error

    def _start_server(self) -> None:
        request = self._request
        secrets = self._secrets
        listener = bind_endpoint(self._store.addresses, request.port, is_public=not is_loopback_host(request.host))
        if listener is not None:  # None if another process has bound the port.
            if secrets.user_files and secrets.shared_file is not None:
                renew_if_exposed(Path(secrets.shared_file))
            log_path = self._state_dir / "store.log"
            self.server = start_server(
                listener, log_path=log_path, secret_file=secrets.own, user_secret_files=secrets.user_files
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
        return keep_run_secret(store.secret, is_for_any_home=store.access.opened_for is not None)


def join_tcp_store(
    store: TcpStore, candidates: Iterable[tuple[str | None, Secret | None]], *, timeout_ms: int
) -> str | None:
    """Connect a client with the first secret that fits, or with the one that the store gives it on request.

    Afterwards ``store.secret`` is the run's secret.

    Returns:
        The file whose secret has fitted, or None if there is none.

    Raises:
        NotAdmitted: If no secret fits, and the store refuses the request.
        StoreError: If the store cannot be reached.
    """
    for file, secret in candidates:
        store.secret = secret
        with contextlib.suppress(StoreSecretMismatch):
            store.connect_probe(timeout_ms=timeout_ms)
            store.secret = store.access.run_secret or secret
            return file

    answer = store.ask_for_secret(timeout_ms=timeout_ms)
    if isinstance(answer, Refusal):
        raise NotAdmitted(answer)
    store.secret = answer
    store.connect_probe(timeout_ms=timeout_ms)
    return None
