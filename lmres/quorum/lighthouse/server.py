"""The lighthouse: the store in one thread, and in another one the quorums that its clients ask for."""

import asyncio
import ipaddress
import logging
import socket
import threading
import time

import msgspec

from lmres.errors import ConfigError, StoreError
from lmres.quorum.lighthouse import quorums
from lmres.quorum.lighthouse.client import await_change, host_and_port
from lmres.quorum.lighthouse.quorums import LighthouseSettings, Quorum, QuorumAnswer, QuorumMember, Timestamp
from lmres.store.address import joined
from lmres.store.api import MAX_VALUE_BYTES, Compare, Delete, Put, Range, Store, StoreEntry, Txn
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.server import ServerOptions, StoreServer
from lmres.system.addresses import is_loopback
from lmres.system.sockets import LISTEN_BACKLOG

log = logging.getLogger("lmres")

_OWNER = "lighthouse"
_REQUEST_MS = 10_000
_KEPT_ANSWERS = 16


class LighthouseServer:
    """Serves replicas until ``shutdown``, in threads of this process. ``lmres lighthouse`` runs one.

    Args:
        bind: Host and port. ``[::]`` and ``0.0.0.0`` stand for all addresses, port 0 for a free one.
        min_replicas: Without so many replicas, training waits.
        join_timeout_ms: How long the others wait for a replica that lives but is not there yet.
        quorum_tick_ms: How often a quorum of ``LighthouseClient`` that cannot form yet is tried again.
        heartbeat_timeout_ms: How long a replica may be silent before the others go on without it.
        secret_file: Only processes that know what it contains are served.

    Attributes:
        is_exposed: Other hosts can reach it, and it has no secret.

    Raises:
        ConfigError: A number is out of its range, or the address cannot be used.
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
            min_replicas=_checked("min_replicas", min_replicas, 1, least=1),
            join_timeout_ms=_checked("join_timeout_ms", join_timeout_ms, 100, least=0),
            quorum_tick_ms=_checked("quorum_tick_ms", quorum_tick_ms, 100, least=1),
            heartbeat_timeout_ms=_checked("heartbeat_timeout_ms", heartbeat_timeout_ms, 5000, least=1),
        )
        self._server = StoreServer(ServerOptions(secret_file=secret_file), log=log.debug)
        self._server.engine.apply(Txn(success=(Put(key=quorums.SETTINGS, value=_text(self.settings)),)))
        self._server.lifetime.joined(_OWNER)
        listener = _listen(bind)
        host, self._port = listener.getsockname()[:2]
        is_any = ipaddress.ip_address(host).is_unspecified
        self.is_exposed = secret_file is None and not is_loopback(host)
        self._host = socket.gethostname() if is_any else host
        self._loop = asyncio.new_event_loop()
        self._is_over = threading.Event()
        self._serving = self._loop.create_task(self._server.serve(listener))
        own = "127.0.0.1" if is_any else host, self._port
        self._store = TcpStore(own, client_id=_OWNER, secret=self._server.secret)
        self._threads = [
            threading.Thread(target=work, name="lmres-lighthouse", daemon=True) for work in (self._serve, self._decide)
        ]
        for thread in self._threads:
            thread.start()

    def address(self) -> str:
        """Return what replicas need in ``TORCHFT_LIGHTHOUSE`` or ``lighthouse_addr``."""
        return f"http://{joined(self._host, self._port)}"

    def shutdown(self) -> None:
        """Close the port and all connections."""
        if not self._is_over.is_set():
            self._is_over.set()
            self._store.close()
            self._loop.call_soon_threadsafe(self._server.end)
            for thread in self._threads:
                thread.join(_REQUEST_MS / 1000)

    def _serve(self) -> None:
        self._loop.run_until_complete(self._serving)
        self._loop.run_until_complete(asyncio.sleep(0))  # the connections close in callbacks
        self._loop.close()

    def _decide(self) -> None:
        decider = _Decider(self._store, self.settings)
        while not self._is_over.is_set():
            try:
                decider.round()
            except StoreError as error:
                if not self._is_over.wait(1.0):
                    log.warning("the lighthouse cannot form a quorum: %s", error)


class _Decider:
    """Follows the heartbeats and requests. A request counts as a heartbeat for as long as its client repeats those."""

    def __init__(self, store: Store, settings: LighthouseSettings) -> None:
        self._store = store
        self._settings = settings
        self._revision = 0
        self._number = 0
        self._id = 0
        self._beats: dict[str, tuple[float, int]] = {}
        """When each replica was last heard of, and the revision of that heartbeat."""
        self._requests: dict[str, tuple[float, int, QuorumMember]] = {}
        self._last: list[str] = []

    def round(self) -> None:
        read = Range(prefix=quorums.INBOX, min_mod_revision=self._revision + 1)
        result = self._store.transact(Txn(success=(read,)), timeout_ms=_REQUEST_MS)
        now_ms = time.monotonic() * 1000
        self._revision = result.revision
        for entry in result.reads[0]:
            self._note(entry, now_ms)
        for name, (at_ms, revision) in list(self._beats.items()):
            if now_ms - at_ms >= self._settings.heartbeat_timeout_ms:  # forget a silent replica
                unchanged = Compare(key=quorums.BEATS + name, mod_revision=revision)
                gone = Delete(key=quorums.BEATS + name), Delete(key=quorums.REQUESTS + name)
                if self._store.transact(Txn(compares=(unchanged,), success=gone), timeout_ms=_REQUEST_MS).succeeded:
                    del self._beats[name]
                    self._requests.pop(name, None)
        asking = {name: member for name, (_, _, member) in self._requests.items()}
        waited_ms = now_ms - min((at_ms for at_ms, _, _ in self._requests.values()), default=now_ms)
        if members := quorums.next_members(self._settings, asking, self._beats, self._last, waited_ms):
            self._answer(members)
        wait_ms = self._settings.quorum_tick_ms if self._requests else _REQUEST_MS
        await_change(self._store, quorums.INBOX, self._revision, wait_ms)

    def _note(self, entry: StoreEntry, now_ms: float) -> None:
        if entry.key.startswith(quorums.BEATS):
            self._beats[entry.key.removeprefix(quorums.BEATS)] = now_ms, entry.mod_revision
            return
        name = entry.key.removeprefix(quorums.REQUESTS)
        self._requests.pop(name, None)
        try:
            if entry.value:  # else its client has given up
                self._requests[name] = now_ms, entry.mod_revision, msgspec.json.decode(entry.value, type=QuorumMember)
        except msgspec.DecodeError as error:
            log.warning("the lighthouse ignores a request that it cannot read: %s", error)

    def _answer(self, members: list[str]) -> None:
        if members != self._last:
            self._id = self._id + 1
            self._last = members
        asked = [self._requests.pop(name) for name in members]
        requests = [revision for _, revision, _ in asked]
        created = Timestamp(*divmod(time.time_ns(), 10**9))
        text = _text(QuorumAnswer(requests, Quorum(self._id, [member for _, _, member in asked], created)))
        text = text if len(text.encode()) <= MAX_VALUE_BYTES else _text(QuorumAnswer(requests, None))
        self._number += 1
        put = Put(key=f"{quorums.ANSWERS}{self._number % _KEPT_ANSWERS}", value=text)
        self._store.transact(Txn(success=(put,)), timeout_ms=_REQUEST_MS)


def _text(record: object) -> str:
    return msgspec.json.encode(record).decode()


def _checked(name: str, value: int | None, default: int, *, least: int) -> int:
    if value is not None and not least <= value <= quorums.MOST_MS:
        raise ConfigError(f"{name}: found {value}; allowed: a number from {least} to {quorums.MOST_MS}")
    return default if value is None else int(value)


def _listen(bind: str) -> socket.socket:
    host, port = host_and_port(bind, "bind")
    try:
        is_dual = host == "::" and socket.has_dualstack_ipv6()
        bound = "" if host == "::" and not is_dual else host
        family = socket.AF_INET6 if ":" in bound else socket.AF_INET
        return socket.create_server((bound, port), family=family, dualstack_ipv6=is_dual, backlog=LISTEN_BACKLOG)
    except OSError as error:
        raise ConfigError(
            f"bind: cannot listen on {joined(host, port)}: {error.strerror or error}; choose another address or port"
        ) from error
