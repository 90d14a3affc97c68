"""The client of a lighthouse: reads its settings, sends heartbeats and requests quorums."""

import contextlib
import os
import time
import uuid
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

import msgspec

from lmres.errors import ConfigError, StoreDenied, StoreError, StoreUnavailable
from lmres.policy.messages import format_value
from lmres.quorum.lighthouse import quorums
from lmres.quorum.lighthouse.quorums import DEFAULT_PORT, LighthouseSettings, Quorum, QuorumMember, QuorumResponse
from lmres.rendezvous.options import parse_store, split_conf
from lmres.store.address import StoreAddress, join_host_port
from lmres.store.api import Get, Put, Range, Store, Txn
from lmres.store.run_secret import SecretChoice
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.joining import NotAdmitted, RefusalTimer, prove_or_ask
from lmres.system.auth import read_secret
from lmres.system.user_secret import keep_run_secret

CONF_ENV = "LMRES_QUORUM_CONF"
"""The variable that holds the store options and ``ports``, in the format of ``--rdzv-conf``.

Example: ``store_type=etcd,secret_file=/etc/lmres``.
"""
_REQUEST_TIMEOUT_MS = 5_000
_RETRY_INTERVAL_S = 0.1
_HEARTBEATS_PER_TIMEOUT = 4
"""The number of heartbeats that a client sends per heartbeat timeout while it waits for a quorum."""
LOCAL_ADDR_ENV = "LMRES_QUORUM_LOCAL_ADDR"
"""The variable that holds the address at which other replicas reach this host, like ``--local-addr``."""


def parse_host_port(address: str, option_name: str, default_port: int | None = DEFAULT_PORT) -> tuple[str, int]:
    """Split an address into host and port.

    Args:
        address: ``host:port`` or ``http://host:port``.
        option_name: The name of the setting, for the error message.
        default_port: The port to use if the address has none. If None, the port is required.

    Raises:
        ConfigError: If the address is malformed.
    """
    text = address.strip()
    is_bare_ipv6 = text.count(":") > 1 and "[" not in text and "/" not in text
    if default_port is None and is_bare_ipv6:  # torchft writes IPv6 addresses without brackets
        text = "[{}]:{}".format(*text.rsplit(":", 1))
    if "://" not in text:
        text = f"http://{text}"

    try:
        parts = urlsplit(text)
        port = default_port if parts.port is None else parts.port
        is_plain = parts.scheme == "http" and parts.path in ("", "/") and parts.username is None
        if parts.hostname and port is not None and is_plain:
            return parts.hostname, port
    except ValueError:
        pass  # reported below
    raise ConfigError(
        f"{option_name}: found {format_value(address)}; expected HOST:PORT, http://HOST:PORT or [IPv6]:PORT"
    )


def read_lighthouse_settings(store: Store, address: str) -> LighthouseSettings:
    """Read the settings that a lighthouse publishes in its store.

    Raises:
        ConfigError: If the store is not a lighthouse.
        StoreError: If the request fails.
    """
    (entries,) = store.transact(Txn(success=(Get(key=quorums.SETTINGS_KEY),)), timeout_ms=_REQUEST_TIMEOUT_MS).reads
    if not entries:
        raise ConfigError(f"{address} is the store of a run, not a lighthouse: start one with lmres lighthouse")
    return msgspec.json.decode(entries[0].value, type=LighthouseSettings)


def wait_for_change(store: Store, prefix: str, revision: int, timeout_ms: int) -> None:
    """Block until a key changes or the timeout expires.

    Args:
        store: The store to watch.
        prefix: The prefix of the keys to watch.
        revision: The last revision that the caller has seen.
        timeout_ms: How long to wait. Values below 50 ms are rounded up.
    """
    # A short wait can miss its deadline. If the store is really down, the next request fails.
    with contextlib.suppress(StoreUnavailable):
        store.wait((prefix,), after_revision=revision, timeout_ms=max(50, timeout_ms))


class LighthouseClient:
    """A client that forms quorums through a lighthouse, for custom fault tolerance strategies. Thread-safe.

    Args:
        addr: The address of the lighthouse. If the lighthouse was given a secret file, ``LMRES_QUORUM_CONF`` must
            contain ``secret_file=FILE``.
        connect_timeout: The timeout for the initial connection.

    Raises:
        TimeoutError: If the lighthouse does not respond.
        ConfigError: If the address does not point to a lighthouse, or authentication fails.
    """

    def __init__(self, addr: str, connect_timeout: timedelta) -> None:
        self.addr = addr
        self.connect_timeout = connect_timeout
        endpoint = parse_host_port(addr, "addr")
        conf = {key: value for key, value in split_conf(os.environ.get(CONF_ENV, "")).items() if key == "secret_file"}
        address = parse_store(join_host_port(*endpoint), "lighthouse", conf)
        self._store = TcpStore(endpoint, client_id=uuid.uuid4().hex, role="observer")
        deadline_s = time.monotonic() + connect_timeout.total_seconds()
        refusals = RefusalTimer(deadline_s)
        with contextlib.closing(self._store):  # its clones remember which server process responded
            while True:
                try:
                    self._obtain_secret(address, refusals, _remaining_ms(deadline_s))
                    self._store.connect_probe(timeout_ms=_remaining_ms(deadline_s))
                    self._settings = read_lighthouse_settings(self._store, addr)
                    return
                except StoreError as error:
                    if isinstance(error, StoreDenied) or not isinstance(error, StoreUnavailable):
                        raise ConfigError(f"lighthouse at {addr}: {error}") from error
                    if time.monotonic() >= deadline_s:
                        raise TimeoutError(
                            f"no lighthouse responded at {addr} within connect_timeout: {error}"
                        ) from error
                    time.sleep(_RETRY_INTERVAL_S)

    def _obtain_secret(self, address: StoreAddress, refusals: RefusalTimer, timeout_ms: int) -> None:
        """Give the client the lighthouse's secret. The caller is a replica, so it may ask for it, as an agent does."""
        if not address.finds_secret:
            self._store.secret = read_secret(address.secret_file)
            return
        try:
            file = prove_or_ask(self._store, SecretChoice().candidates(), timeout_ms=timeout_ms)
        except NotAdmitted as error:
            raise refusals.error_for(error) from error
        if file is None and self._store.secret is not None:  # for the other processes of this user on this host
            keep_run_secret(self._store.secret)

    def heartbeat(self, replica_id: str, timeout: timedelta = timedelta(seconds=5)) -> None:
        """Report that a replica is alive, so that the next quorum waits up to ``join_timeout_ms`` for it.

        Raises:
            TimeoutError: If the lighthouse does not respond.
        """
        put_heartbeat = Put(key=quorums.HEARTBEAT_PREFIX + replica_id, value="")
        with self._connection() as store:
            store.transact(Txn(success=(put_heartbeat,)), timeout_ms=max(1, round(timeout.total_seconds() * 1000)))

    def quorum(
        self,
        replica_id: str,
        timeout: timedelta,
        address: str | None = None,
        store_address: str | None = None,
        step: int | None = None,
        world_size: int | None = None,
        shrink_only: bool | None = None,
        data: dict[str, Any] | None = None,
    ) -> Quorum:
        """Request a quorum, and block until one forms that includes this replica.

        Every member receives the arguments other than ``timeout``, as a ``QuorumMember``.

        Args:
            replica_id: The unique id of this replica.
            timeout: How long to wait for the quorum.
            address: The address at which other replicas reach this replica.
            store_address: The address of this replica's store.
            step: This replica's current step.
            world_size: The number of processes in this replica.
            shrink_only: Whether to exclude replicas that were not in the previous quorum.
            data: Additional JSON-serializable data.

        Raises:
            TimeoutError: If no quorum forms in time, or the lighthouse does not respond.
            ValueError: If the data of all members together exceeds 1 MiB.
        """
        deadline_s = time.monotonic() + timeout.total_seconds()
        member = QuorumMember(
            replica_id=replica_id,
            address=address or "",
            store_address=store_address or "",
            step=step or 0,
            world_size=world_size or 0,
            shrink_only=bool(shrink_only),
            data=data,
        )
        request_key = quorums.REQUEST_PREFIX + replica_id
        put_heartbeat = Put(key=quorums.HEARTBEAT_PREFIX + replica_id, value="")
        heartbeat_interval_ms = self._settings.heartbeat_timeout_ms // _HEARTBEATS_PER_TIMEOUT

        with self._connection() as store:
            put_request = Put(key=request_key, value=msgspec.json.encode(member).decode())
            result = store.transact(Txn(success=(put_heartbeat, put_request)), timeout_ms=_REQUEST_TIMEOUT_MS)
            request_revision = result.revision
            seen_revision = request_revision
            while True:
                wait_for_change(
                    store, quorums.RESPONSE_PREFIX, seen_revision, min(heartbeat_interval_ms, _remaining_ms(deadline_s))
                )
                has_timed_out = time.monotonic() >= deadline_s
                read = Range(prefix=quorums.RESPONSE_PREFIX, min_mod_revision=seen_revision + 1)
                if has_timed_out:
                    write = Put(key=request_key, value="")  # withdraws the request
                else:
                    write = put_heartbeat
                result = store.transact(Txn(success=(read, write)), timeout_ms=_REQUEST_TIMEOUT_MS)
                seen_revision = result.revision

                for entry in result.reads[0]:
                    response = msgspec.json.decode(entry.value, type=QuorumResponse)
                    if request_revision in response.requests:
                        if response.quorum is None:
                            raise ValueError("the data of all quorum members exceeds 1 MiB; pass less data to quorum()")
                        return response.quorum
                if has_timed_out:
                    raise TimeoutError(
                        f"no quorum within {timeout.total_seconds():g} s; a quorum needs {self._settings.min_replicas} "
                        "replicas, so check that the other replicas are running"
                    )

    @contextlib.contextmanager
    def _connection(self) -> Iterator[Store]:
        """Open a separate connection for one call, and convert StoreUnavailable into TimeoutError."""
        try:
            with contextlib.closing(self._store.clone()) as store:
                yield store
        except StoreUnavailable as error:
            raise TimeoutError(f"the lighthouse at {self.addr} does not answer: {error}") from error


def _remaining_ms(deadline_s: float) -> int:
    return max(50, round((deadline_s - time.monotonic()) * 1000))
