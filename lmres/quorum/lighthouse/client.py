"""Ask a lighthouse for its settings, and for quorums."""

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
from lmres.rendezvous.options import split_conf
from lmres.store.api import Get, Put, Range, Store, Txn
from lmres.store.tcp.client import TcpStore
from lmres.system.auth import read_secret

CONF_ENV = "LMRES_QUORUM_CONF"
"""As ``--rdzv-conf``: the keys about the store, such as ``store_type=etcd,secret_file=/etc/lmres``, and ``ports``."""
_REQUEST_TIMEOUT_MS = 5_000
_RETRY_INTERVAL_S = 0.1
_HEARTBEATS_PER_TIMEOUT = 4
"""A client that waits for a quorum sends so many heartbeats within their timeout."""
LOCAL_ADDR_ENV = "LMRES_QUORUM_LOCAL_ADDR"
"""As ``--local-addr``."""


def parse_host_port(address: str, option_name: str, default_port: int | None = DEFAULT_PORT) -> tuple[str, int]:
    """Return the parts of ``host:port`` or ``http://host:port``. ``what`` names it in a ConfigError."""
    text = address.strip()
    is_bare_ipv6 = text.count(":") > 1 and "[" not in text and "/" not in text
    if default_port is None and is_bare_ipv6:  # IPv6, as torchft writes it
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
        pass  # the same message serves
    raise ConfigError(
        f"{option_name}: found {format_value(address)}; expected HOST:PORT, http://HOST:PORT or [IPv6]:PORT"
    )


def read_lighthouse_settings(store: Store, address: str) -> LighthouseSettings:
    """Return the settings of the lighthouse. Raises StoreError, and ConfigError if the store is none."""
    (entries,) = store.transact(Txn(success=(Get(key=quorums.SETTINGS_KEY),)), timeout_ms=_REQUEST_TIMEOUT_MS).reads
    if not entries:
        raise ConfigError(f"{address} is the store of a run, not a lighthouse: start one with lmres lighthouse")
    return msgspec.json.decode(entries[0].value, type=LighthouseSettings)


def wait_for_change(store: Store, prefix: str, revision: int, timeout_ms: int) -> None:
    """Wait for a change after this revision, at most so long."""
    with contextlib.suppress(StoreUnavailable):  # a short wait may end late; the next request shows a real loss
        store.wait((prefix,), after_revision=revision, timeout_ms=max(50, timeout_ms))


class LighthouseClient:
    """Forms quorums with other replicas, for a strategy of one's own. Several threads may use it.

    Args:
        addr: That of the lighthouse. If it has a secret, ``LMRES_QUORUM_CONF`` must have ``secret_file=FILE``.
        connect_timeout: How long it may take to answer at first.

    Raises:
        TimeoutError: It does not answer.
        ConfigError: The address is that of something else.
    """

    def __init__(self, addr: str, connect_timeout: timedelta) -> None:
        self.addr = addr
        self.connect_timeout = connect_timeout
        secret = read_secret(split_conf(os.environ.get(CONF_ENV, "")).get("secret_file"))
        self._store = TcpStore(
            parse_host_port(addr, "addr"), client_id=uuid.uuid4().hex, role="observer", secret=secret
        )
        deadline_s = time.monotonic() + connect_timeout.total_seconds()
        with contextlib.closing(self._store):  # its clones know which process has answered
            while True:
                try:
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

    def heartbeat(self, replica_id: str, timeout: timedelta = timedelta(seconds=5)) -> None:
        """Say that this replica lives, so that a quorum waits for it, at most ``join_timeout_ms``.

        Raises:
            TimeoutError: The lighthouse does not answer.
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
        """Wait for the next quorum that has this replica. The arguments are those of ``QuorumMember``.

        Raises:
            TimeoutError: None has formed, or the lighthouse does not answer.
            ValueError: The members say more than 1 MiB together.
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
        try:
            with contextlib.closing(self._store.clone()) as store:
                yield store
        except StoreUnavailable as error:
            raise TimeoutError(f"the lighthouse at {self.addr} does not answer: {error}") from error


def _remaining_ms(deadline_s: float) -> int:
    return max(50, round((deadline_s - time.monotonic()) * 1000))
