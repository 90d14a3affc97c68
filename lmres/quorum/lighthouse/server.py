"""The lighthouse server. One thread serves the store, and another answers quorum requests."""

import asyncio
import ipaddress
import logging
import socket
import threading
import time
from typing import NamedTuple

import msgspec

from lmres.errors import ConfigError, StoreError
from lmres.quorum.lighthouse import quorums
from lmres.quorum.lighthouse.client import parse_host_port, wait_for_change
from lmres.quorum.lighthouse.quorums import LighthouseSettings, Quorum, QuorumMember, QuorumResponse, Timestamp
from lmres.store.address import join_host_port
from lmres.store.api import MAX_VALUE_BYTES, Compare, Delete, Put, Range, Store, StoreEntry, Txn
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.server import ServerOptions, StoreServer
from lmres.system.addresses import is_loopback, is_loopback_host
from lmres.system.auth import NO_SECRET
from lmres.system.sockets import LISTEN_BACKLOG
from lmres.system.user_secret import user_secret_file

log = logging.getLogger("lmres")

_CLIENT_ID = "lighthouse"
_REQUEST_TIMEOUT_MS = 10_000
_MAX_RESPONSES = 16


class LighthouseServer:
    """A server through which replicas find each other when they run without lmres agents.

    It runs in background threads of this process until ``shutdown``. The ``lmres lighthouse`` command starts one.

    Args:
        bind: The ``host:port`` to listen on. ``[::]`` and ``0.0.0.0`` mean all interfaces, and port 0 picks a free
            port.
        min_replicas: The minimum number of replicas. Training waits while there are fewer.
        join_timeout_ms: How long a quorum waits for a live replica that has not joined yet. Defaults to 100.
        quorum_tick_ms: The interval at which pending ``LighthouseClient`` requests are rechecked. Defaults to 100.
        heartbeat_timeout_ms: How long a replica may send no heartbeat before the quorum continues without it. Defaults
            to 5000.
        secret_file: A file with a shared secret that clients must know, or ``"none"``. By default, a server on a
            loopback address uses the user's own secret, which the user's clients find. Any other server creates a
            secret, which it also gives to a replica on a host that has none yet.

    Attributes:
        is_exposed: Whether a replica on another host can join without knowing a secret.

    Raises:
        ConfigError: If a setting is out of range, or the server cannot listen on the address.
    """

    def __init__(
        self,
        bind: str,
        min_replicas: int,
        join_timeout_ms: int | None = None,
        quorum_tick_ms: int | None = None,
        heartbeat_timeout_ms: int | None = None,
        *,
        secret_file: str | None = None,
    ) -> None:
        self.settings = LighthouseSettings(
            min_replicas=_validate_setting("min_replicas", min_replicas, 1, minimum=1),
            join_timeout_ms=_validate_setting("join_timeout_ms", join_timeout_ms, 100, minimum=0),
            quorum_tick_ms=_validate_setting("quorum_tick_ms", quorum_tick_ms, 100, minimum=1),
            heartbeat_timeout_ms=_validate_setting("heartbeat_timeout_ms", heartbeat_timeout_ms, 5000, minimum=1),
        )
        if secret_file is not None:
            options = ServerOptions(secret_file=None if secret_file == NO_SECRET else secret_file)
        elif is_loopback_host(parse_host_port(bind, "bind")[0]):
            options = ServerOptions(secret_file=user_secret_file())
        else:
            options = ServerOptions(user_secret_files=[user_secret_file()])
        self._server = StoreServer(options, log=log.debug)
        self._server.engine.apply(Txn(success=(Put(key=quorums.SETTINGS_KEY, value=_to_json(self.settings)),)))
        self._server.lifetime.on_connect(_CLIENT_ID)

        listener = _listen(bind)
        host, self._port = listener.getsockname()[:2]
        self.is_exposed = options.secret_file is None and not is_loopback(host)
        if ipaddress.ip_address(host).is_unspecified:
            self._host = socket.gethostname()
            local_endpoint = ("127.0.0.1", self._port)
        else:
            self._host = host
            local_endpoint = (host, self._port)

        self._loop = asyncio.new_event_loop()
        self._stopped = threading.Event()
        self._serve_task = self._loop.create_task(self._server.serve(listener))
        self._store = TcpStore(local_endpoint, client_id=_CLIENT_ID, secret=self._server.secret)
        self._threads = [
            threading.Thread(target=target, name="lmres-lighthouse", daemon=True)
            for target in (self._serve, self._run_quorum_loop)
        ]
        for thread in self._threads:
            thread.start()

    def address(self) -> str:
        """Return the URL to give to replicas as ``TORCHFT_LIGHTHOUSE`` or ``lighthouse_addr``."""
        return f"http://{join_host_port(self._host, self._port)}"

    def shutdown(self) -> None:
        """Stop listening, and close all connections."""
        if not self._stopped.is_set():
            self._stopped.set()
            self._store.close()
            self._loop.call_soon_threadsafe(self._server.stop)
            for thread in self._threads:
                thread.join(_REQUEST_TIMEOUT_MS / 1000)

    def _serve(self) -> None:
        self._loop.run_until_complete(self._serve_task)
        self._loop.run_until_complete(asyncio.sleep(0))  # the connections close in callbacks
        self._loop.close()

    def _run_quorum_loop(self) -> None:
        builder = _QuorumBuilder(self._store, self.settings)
        while not self._stopped.is_set():
            try:
                builder.tick()
            except StoreError as error:
                if not self._stopped.wait(1.0):
                    log.warning("the lighthouse failed to form a quorum: %s; retrying", error)


class _QuorumRequest(NamedTuple):
    received_ms: float
    revision: int
    member: QuorumMember


class _QuorumBuilder:
    """Forms quorums from the heartbeats and requests that clients write to the store.

    A request stays valid for as long as its client keeps sending heartbeats.
    """

    def __init__(self, store: Store, settings: LighthouseSettings) -> None:
        self._store = store
        self._settings = settings
        self._revision = 0
        self._response_count = 0
        self._quorum_id = 0
        self._heartbeats: dict[str, tuple[float, int]] = {}
        """The arrival time in milliseconds and the store revision of each replica's last heartbeat."""
        self._requests: dict[str, _QuorumRequest] = {}
        self._previous_members: list[str] = []

    def tick(self) -> None:
        """Process new heartbeats and requests, publish a quorum if one can form, and wait for the next change."""
        read = Range(prefix=quorums.INBOX_PREFIX, min_mod_revision=self._revision + 1)
        result = self._store.transact(Txn(success=(read,)), timeout_ms=_REQUEST_TIMEOUT_MS)
        now_ms = time.monotonic() * 1000
        self._revision = result.revision
        for entry in result.reads[0]:
            self._record_entry(entry, now_ms)
        self._expire_replicas(now_ms)

        waiting = {replica_id: request.member for replica_id, request in self._requests.items()}
        oldest_request_ms = min((request.received_ms for request in self._requests.values()), default=now_ms)
        members = quorums.next_members(
            self._settings, waiting, self._heartbeats, self._previous_members, now_ms - oldest_request_ms
        )
        if members:
            self._publish_quorum(members)

        wait_ms = self._settings.quorum_tick_ms if self._requests else _REQUEST_TIMEOUT_MS
        wait_for_change(self._store, quorums.INBOX_PREFIX, self._revision, wait_ms)

    def _expire_replicas(self, now_ms: float) -> None:
        """Forget the replicas whose heartbeat has timed out."""
        for replica_id, (received_ms, revision) in list(self._heartbeats.items()):
            if now_ms - received_ms < self._settings.heartbeat_timeout_ms:
                continue
            unchanged = Compare(key=quorums.HEARTBEAT_PREFIX + replica_id, mod_revision=revision)
            deletes = (
                Delete(key=quorums.HEARTBEAT_PREFIX + replica_id),
                Delete(key=quorums.REQUEST_PREFIX + replica_id),
            )
            result = self._store.transact(Txn(compares=(unchanged,), success=deletes), timeout_ms=_REQUEST_TIMEOUT_MS)
            if result.succeeded:
                del self._heartbeats[replica_id]
                self._requests.pop(replica_id, None)

    def _record_entry(self, entry: StoreEntry, now_ms: float) -> None:
        if entry.key.startswith(quorums.HEARTBEAT_PREFIX):
            self._heartbeats[entry.key.removeprefix(quorums.HEARTBEAT_PREFIX)] = now_ms, entry.mod_revision
            return

        replica_id = entry.key.removeprefix(quorums.REQUEST_PREFIX)
        self._requests.pop(replica_id, None)
        if not entry.value:  # the client withdrew its request
            return
        try:
            member = msgspec.json.decode(entry.value, type=QuorumMember)
        except msgspec.DecodeError as error:
            log.warning("the lighthouse ignored a malformed quorum request: %s", error)
            return
        self._requests[replica_id] = _QuorumRequest(now_ms, entry.mod_revision, member)

    def _publish_quorum(self, members: list[str]) -> None:
        if members != self._previous_members:
            self._quorum_id += 1
            self._previous_members = members

        requests = [self._requests.pop(replica_id) for replica_id in members]
        revisions = [request.revision for request in requests]
        created = Timestamp(*divmod(time.time_ns(), 10**9))
        quorum = Quorum(self._quorum_id, [request.member for request in requests], created)
        text = _to_json(QuorumResponse(revisions, quorum))
        if len(text.encode()) > MAX_VALUE_BYTES:
            text = _to_json(QuorumResponse(revisions, None))

        self._response_count += 1
        put = Put(key=f"{quorums.RESPONSE_PREFIX}{self._response_count % _MAX_RESPONSES}", value=text)
        self._store.transact(Txn(success=(put,)), timeout_ms=_REQUEST_TIMEOUT_MS)


def _to_json(record: object) -> str:
    return msgspec.json.encode(record).decode()


def _validate_setting(name: str, value: int | None, default: int, *, minimum: int) -> int:
    """Return the value of a numeric setting, or raise ConfigError if it is out of range.

    Args:
        name: The name of the setting, for the error message.
        value: The value that the caller passed.
        default: The value to use if ``value`` is None.
        minimum: The smallest allowed value.
    """
    if value is None:
        return default
    if not minimum <= value <= quorums.MAX_SETTING_VALUE:
        raise ConfigError(f"{name}: found {value}; allowed: a number from {minimum} to {quorums.MAX_SETTING_VALUE}")
    return int(value)


def _listen(bind: str) -> socket.socket:
    host, port = parse_host_port(bind, "bind")
    try:
        is_dual_stack = host == "::" and socket.has_dualstack_ipv6()
        bind_host = "" if host == "::" and not is_dual_stack else host
        family = socket.AF_INET6 if ":" in bind_host else socket.AF_INET
        return socket.create_server(
            (bind_host, port), family=family, dualstack_ipv6=is_dual_stack, backlog=LISTEN_BACKLOG
        )
    except OSError as error:
        raise ConfigError(
            f"bind: cannot listen on {join_host_port(host, port)}: {error.strerror or error}; "
            "choose another address or port"
        ) from error
