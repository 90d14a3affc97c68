"""The etcd client. It follows the rules of the TCP store's client (``lmres.store.tcp.client``), and adds failover.

1. Every call ends by its deadline, and is not retried once the request has been sent, because only the caller knows
   what a retry may cost. A failed call closes the connection, and the next call uses the next member. A hung member
   therefore costs one call.
2. Connecting has no side effects, so a single call tries to connect to all members if time permits.
3. All of a run's keys are attached to one etcd lease, which agents renew alongside their requests. If all agents are
   killed, the lease expires and etcd deletes the keys. Only a client's first put of a key names the lease: for such a
   put, etcd checks a user's permission for every key of the lease, which would make the heartbeats quadratic.
4. A watch stays open between waits. After a wait without a change, the watch is reopened on the next member, because
   its member may have been silently partitioned.
5. When a lost host comes back, another program or another run's etcd may be using its member's port. Once the client
   knows the cluster's id, it treats such an endpoint as an unavailable member. etcd derives that id from the members'
   addresses and the run's id, so an embedded cluster also gets a random *mark*, which each new connection compares.
6. Incremental reads use a separate watch for each area (see ``changes``).
"""

from __future__ import annotations

import contextlib
import secrets
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NoReturn, TypeVar

import msgspec

from lmres.errors import StoreDenied, StoreError, StoreLost, StoreProtocolError, StoreUnavailable
from lmres.store.address import StoreAddress
from lmres.store.api import (
    ROOT,
    Compare,
    Get,
    Op,
    Put,
    Range,
    StoreEntry,
    Txn,
    TxnRejected,
    TxnResult,
    check_txn,
    check_wait,
)
from lmres.store.etcd import messages
from lmres.store.etcd.changes import ChangeReader
from lmres.store.etcd.http import EtcdAuth, MemberConnection
from lmres.store.etcd.members import ClusterMember, is_embedded_cluster
from lmres.store.sealed import RecordCipher
from lmres.store.tcp.wire import Role
from lmres.system.auth import Secret
from lmres.system.sockets import Deadline, probe_hosts

_RENEWALS_PER_TTL = 4
"""The number of times an agent renews the lease within its TTL."""
_MEMBER_REFRESH_INTERVAL_S = 10.0
"""The interval at which clients other than agents refresh the member list."""
_MAX_ATTACHED_KEYS = 4096
_MARK_KEY = "/lmres-cluster"
"""Outside the run's prefix and without its lease, so that it lasts as long as the cluster."""
_T = TypeVar("_T")


class EtcdStore:
    """A ``StoreClient`` for an etcd cluster.

    Args:
        address: The cluster's endpoints and credentials, and the run's id.
        client_id: The id of the agent or tool. Its hash selects the first member, which spreads agents across members.
        role: ``"agent"`` or ``"observer"``. Only agents renew the lease that keeps the run's keys alive.
        secret: The run's secret, if any. It is used to seal records and to authenticate to an embedded cluster.
    """

    def __init__(
        self, address: StoreAddress, *, client_id: str, role: Role = "agent", secret: Secret | None = None
    ) -> None:
        self.address = address
        self._client_id = client_id
        self._role = role
        self._secret = secret
        self._cipher = None if secret is None else RecordCipher(secret)
        self._prefix = address.etcd.prefix.removesuffix(ROOT)
        self._endpoints = _Endpoints(address.endpoints, len(address.endpoints))
        self._endpoint_index = zlib.crc32(client_id.encode())  # modulo the number of endpoints
        self._name = "etcd at " + ";".join(f"{host}:{port}" for host, port in address.endpoints)
        self.cluster_id = ""
        """The id of the cluster, or an empty string before its first reply."""
        self._auth = EtcdAuth(address.etcd)
        self._wrong_cluster_endpoints: set[tuple[str, int]] = set()
        """The endpoints at which a different cluster has replied since the last reply from the run's cluster."""
        self._renew_at_s = 0.0
        self._attached: set[str] = set()
        """The keys that this client has attached to the lease. Some may have been deleted since."""
        self._connection: MemberConnection | None = None
        self._watch: _Watch | None = None
        self._newest_connection: MemberConnection | None = None  # lets ``close`` abort a connection attempt
        self._closed = threading.Event()
        self._call_lock = threading.Lock()
        self._change_reader = ChangeReader(
            send=self._transact,
            read_at=self._read_at,
            open_watch=lambda area, after, deadline: self._start_watch((area,), after, deadline),
            parse_events=self._parse_events,
        )

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        """Run a transaction. See ``Store.transact`` for the errors common to all backends.

        Raises:
            TxnRejected: If the transaction exceeds a limit.
            StoreDenied: If etcd denies access.
            StoreLost: If all endpoints now belong to a different cluster.
        """
        check_txn(txn)
        if self._cipher is not None:
            txn = self._cipher.seal(txn)

        deadline = Deadline(timeout_ms)
        with self._call_lock, self._fail_over_on_error():
            self._refresh_members(deadline)
            result = self._change_reader.transact(txn, deadline)
            if self._role == "agent" and time.monotonic() >= self._renew_at_s:
                self._renew_lease(deadline)
            if self._cipher is None:
                return result
            return self._cipher.unseal(result)

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        check_wait(prefixes)
        deadline = Deadline(timeout_ms)
        after = max(0, after_revision)
        with self._call_lock, self._fail_over_on_error():
            self._refresh_members(deadline)
            watch = self._watch
            if watch is None or prefixes != watch.prefixes or after < watch.after_revision:
                self._close_watch()
                watch = _Watch(self._start_watch(prefixes, after, deadline), prefixes, after)
                self._watch = watch

            try:
                changed = watch.wait(after, deadline)
            except messages.TokenExpired as error:
                self._auth.invalidate_token()
                raise StoreUnavailable(f"{self._name}: {error}") from error

            if not changed or watch.is_compacted:
                self._close_watch()
                if self._connection is None:  # otherwise ``endpoint`` must keep naming the connected member
                    self._endpoint_index += 1
            if not changed and self._closed.is_set():
                raise StoreUnavailable(f"{self._name}: this connection was closed")
            return changed

    def connect_probe(self, *, timeout_ms: int) -> None:
        # Include a read, which requires a majority of the members. An empty transaction does not.
        self.transact(Txn(success=(Get(key=f"{ROOT}/{self.address.run}/"),)), timeout_ms=timeout_ms)

    def is_cut_off(self, *, timeout_ms: int) -> bool:
        """Return whether the unreachable members form a majority, and so could be serving other agents."""
        member_count = self._endpoints.member_count
        reachable_count = probe_hosts(self._endpoints.current, timeout_ms).count(True)
        return member_count - reachable_count > member_count // 2

    def bye(self, *, timeout_ms: int) -> None:
        self.close()  # the cluster does not depend on its clients

    @property
    def endpoints(self) -> tuple[tuple[str, int], ...]:
        """The client endpoints of the currently known members."""
        return self._endpoints.current

    @property
    def endpoint(self) -> tuple[str, int]:
        """The endpoint of the connected member, or the endpoint to try next if there is no connection."""
        return self._endpoints.current[self._endpoint_index % len(self._endpoints.current)]

    def local_address(self) -> str | None:
        connection = self._connection
        if connection is None:
            return None
        return connection.local_address()

    def clone(self) -> EtcdStore:
        clone = EtcdStore(self.address, client_id=self._client_id, role=self._role, secret=self._secret)
        clone._endpoints = self._endpoints
        clone._auth = self._auth
        clone._endpoint_index = self._endpoint_index
        clone.cluster_id = self.cluster_id
        return clone

    def update_members(self, members: Sequence[ClusterMember]) -> None:
        """Update the endpoints of this client and its clones. Does nothing unless the cluster is an embedded one.

        A newly added member counts toward the cluster size even before it has an endpoint, because it can help the
        other members form a majority without this host.
        """
        endpoints = tuple(endpoint for member in members for endpoint in member.endpoints)
        is_unchanged = set(endpoints) == set(self.endpoints) and len(members) == self._endpoints.member_count
        if endpoints and not is_unchanged and is_embedded_cluster(members):
            self._endpoints.current = endpoints
            self._endpoints.member_count = len(members)

    def mark_cluster(self, *, timeout_ms: int) -> None:
        """Give an embedded cluster a mark unless it has one. This client and its clones then accept no other."""
        if self._endpoints.mark:
            return
        deadline = Deadline(timeout_ms)
        put = Put(key=_MARK_KEY, value=secrets.token_hex(16))
        txn = Txn(compares=(Compare(key=_MARK_KEY, mod_revision=0),), success=(put,))
        with contextlib.closing(self.clone()) as client:  # this one may be in a call
            client._request("kv/txn", messages.txn_request(txn, prefix="", lease=0), messages.TxnReply, deadline)
            self._endpoints.mark = _read_mark(client._ensure_connected(deadline), deadline)

    def lacks_mark(self, connection: MemberConnection, deadline: Deadline) -> bool:
        """Return whether a member is known to belong to another cluster than the one that was marked."""
        mark = self._endpoints.mark
        return bool(mark) and _read_mark(connection, deadline) != mark

    def close(self) -> None:
        self._closed.set()
        newest_connection = self._newest_connection
        watch = self._watch
        watch_connection = None if watch is None else watch.connection
        for connection in (newest_connection, self._connection, watch_connection, *self._change_reader.watches()):
            if connection is not None:
                connection.abort()  # interrupt a call in another thread, so that it releases the lock

        with self._call_lock:
            self._close_all_connections()

    # -- requests -----------------------------------------------------------------------------------------------------

    def _check_open(self) -> None:
        """Raise StoreUnavailable if the client is closed.

        Call this again after registering a new connection, because a concurrent ``close`` may have missed it.
        """
        if self._closed.is_set():
            raise StoreUnavailable(f"{self._name}: this connection is closed")

    @contextlib.contextmanager
    def _fail_over_on_error(self) -> Iterator[None]:
        """Close all connections and switch to the next member if the block raises anything but TxnRejected."""
        self._check_open()
        try:
            yield
        except TxnRejected:
            raise
        except BaseException as error:
            self._close_all_connections()
            self._endpoint_index += 1
            if self._closed.is_set() and isinstance(error, StoreError):
                raise StoreUnavailable(f"{self._name}: this connection was closed") from error
            if self.cluster_id and isinstance(error, StoreProtocolError):
                raise StoreUnavailable(str(error)) from error
            raise

    def _transact(self, txn: Txn, deadline: Deadline) -> TxnResult:
        """Send a transaction unmodified."""
        try:
            reply = self._send_with_lease(txn, deadline)
        except messages.KeyMissing:  # nothing was written
            self._attached.difference_update(_put_keys(txn.success + txn.failure))
            reply = self._send_with_lease(txn, deadline)
        self._check_cluster(reply.header)
        if len(self._attached) > _MAX_ATTACHED_KEYS:
            self._attached.clear()
        self._attached.update(_put_keys(txn.success if reply.succeeded else txn.failure))

        reads = tuple(
            messages.decode_entries(response.response_range.kvs, self._prefix)
            for response in reply.responses
            if response.response_range is not None
        )
        return TxnResult(succeeded=reply.succeeded, revision=reply.header.revision, reads=reads)

    def _send_with_lease(self, txn: Txn, deadline: Deadline) -> messages.TxnReply:
        """Send a transaction. If the run's lease is missing, create it and send the transaction again."""
        body = messages.txn_request(txn, prefix=self._prefix, lease=self.address.lease_id, attached=self._attached)
        try:
            return self._request("kv/txn", body, messages.TxnReply, deadline)
        except messages.LeaseMissing:  # nothing was written
            self._grant_lease(deadline)
            return self._request("kv/txn", body, messages.TxnReply, deadline)

    def _read_at(self, op: Range, revision: int, deadline: Deadline) -> tuple[StoreEntry, ...]:
        """Read a range as of the given revision."""
        body = messages.range_request(op, prefix=self._prefix, revision=revision)
        reply = self._request("kv/range", body, messages.RangeReply, deadline)
        self._check_cluster(reply.header)
        return messages.decode_entries(reply.kvs, self._prefix)

    def _request(self, path: str, body: bytes, reply_type: type[_T], deadline: Deadline) -> _T:
        """Send a request to the current member and return the decoded reply.

        Args:
            path: The gateway path below ``/v3/``, such as ``kv/txn``.
            body: The JSON request body.
            reply_type: The type to decode the reply as.
            deadline: The deadline for connecting, authenticating and receiving the reply.
        """
        reply_body = self._auth.post(lambda: self._ensure_connected(deadline), path, body, deadline)
        return messages.decode(reply_body, reply_type)

    def _ensure_connected(self, deadline: Deadline) -> MemberConnection:
        if self._connection is None or not self._connection.is_usable():
            self._close_connection()
            self._connection = self._connect(deadline)
        return self._connection

    def _connect(self, deadline: Deadline) -> MemberConnection:
        """Connect to the first reachable member. Each attempt gets an equal share of the remaining time."""
        endpoints = self._endpoints.current
        errors: list[StoreError] = []
        for attempt in range(len(endpoints)):
            host, port = self.endpoint
            remaining_s = deadline.remaining_s_or_raise(f"{self._name}: no connection")
            attempt_timeout_s = remaining_s / (len(endpoints) - attempt)
            connection = MemberConnection(host, port, self.address.etcd, self._secret)
            self._newest_connection = connection
            try:
                self._check_open()
                attempt_deadline = Deadline(max(1, int(attempt_timeout_s * 1000)))
                connection.open(attempt_deadline, self._closed)
                if self.lacks_mark(connection, attempt_deadline):
                    connection.close()
                    self._reject_endpoint("now belongs to a second cluster with this run's id")
                return connection
            except StoreUnavailable as error:
                connection.close()
                errors.append(error)
                self._endpoint_index += 1

        unique_errors = dict.fromkeys(map(str, errors))
        message = "; ".join(unique_errors)
        if any(isinstance(error, StoreDenied) for error in errors):
            raise StoreDenied(message)
        # Not StoreRefused: the records outlive individual members, so a refused connection does not mean they are lost.
        raise StoreUnavailable(message)

    def _close_connection(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _close_watch(self) -> None:
        if self._watch is not None:
            self._watch.connection.close()
            self._watch = None

    def _close_all_connections(self) -> None:
        self._close_connection()
        self._close_watch()
        self._change_reader.close_watches()

    def _check_cluster(self, header: messages.Header) -> None:
        """Check that a reply came from the same cluster as the first reply."""
        if self.cluster_id not in ("", header.cluster_id):
            self._reject_endpoint(f"now belongs to another cluster (id {header.cluster_id}, was {self.cluster_id})")
        self.cluster_id = header.cluster_id
        self._wrong_cluster_endpoints.clear()

    def _reject_endpoint(self, mismatch: str) -> NoReturn:
        """Raise StoreUnavailable for the current endpoint, or StoreLost if all belong to other clusters by now."""
        self._wrong_cluster_endpoints.add(self.endpoint)
        if self._wrong_cluster_endpoints.issuperset(self._endpoints.current):
            raise StoreLost(
                f"{self._name}: every member {mismatch}, which does not have the run's records; check the rendezvous "
                "endpoint"
            )

        host, port = self.endpoint
        raise StoreUnavailable(f"{self._name}: the member at {host} port {port} {mismatch}")

    # -- the lease of the run -----------------------------------------------------------------------------------------

    def _grant_lease(self, deadline: Deadline) -> None:
        ttl_s = self.address.etcd.keep_s
        body = msgspec.json.encode({"ID": self.address.lease_id, "TTL": ttl_s})
        with contextlib.suppress(messages.AlreadyExists):  # another agent created the lease first
            self._request("lease/grant", body, messages.LeaseReply, deadline)
        self._renew_at_s = time.monotonic() + ttl_s / _RENEWALS_PER_TTL

    def _renew_lease(self, deadline: Deadline) -> None:
        """Renew the lease. A failure is ignored, because the next request tries again."""
        try:
            body = msgspec.json.encode({"ID": self.address.lease_id})
            reply = self._request("lease/keepalive", body, messages.KeepAliveReply, deadline)
            ttl_s = reply.result.ttl
            if ttl_s:
                self._renew_at_s = time.monotonic() + ttl_s / _RENEWALS_PER_TTL
            else:
                self._grant_lease(deadline)
        except StoreError:
            self._close_connection()

    def _refresh_members(self, deadline: Deadline) -> None:
        """Refresh the member list if that is due, because agents may have replaced lost members.

        Agents skip this, because their ``MemberSupervisor`` updates the list. A failure is ignored, and the next
        request tries again.
        """
        if self._role == "agent" or time.monotonic() < self._endpoints.refresh_at_s:
            return

        try:
            reply = self._request("cluster/member/list", b"{}", messages.MembersReply, deadline)
            self._check_cluster(reply.header)
        except StoreError:
            self._close_connection()
            return

        self._endpoints.refresh_at_s = time.monotonic() + _MEMBER_REFRESH_INTERVAL_S
        self.update_members(reply.members)

    # -- watches ------------------------------------------------------------------------------------------------------

    def _start_watch(self, prefixes: tuple[str, ...], after_revision: int, deadline: Deadline) -> MemberConnection:
        """Return a new connection that watches these prefixes for changes after the revision."""
        token = self._auth.get_token(lambda: self._ensure_connected(deadline), deadline)
        full_prefixes = tuple(self._prefix + prefix for prefix in prefixes)
        body = messages.watch_request(full_prefixes, first_revision=after_revision + 1)

        connection = self._connect(deadline)
        try:
            connection.watch("/v3/watch", body, deadline, token=token)
        except BaseException:
            connection.close()
            raise
        return connection

    def _parse_events(self, line: bytes) -> tuple[StoreEntry, ...]:
        """Decode one line of a watch stream into the changed entries. Raises StoreUnavailable if the watch failed."""
        response = messages.decode_watch_result(line)
        if response is None or response.header.cluster_id != self.cluster_id:
            raise StoreUnavailable("the etcd watch failed: its revisions were compacted, or another cluster answered")
        return messages.decode_entries([event.kv for event in response.events], self._prefix)


def _put_keys(ops: Sequence[Op]) -> Iterator[str]:
    return (op.key for op in ops if isinstance(op, Put))


def _read_mark(connection: MemberConnection, deadline: Deadline) -> bytes:
    reply = connection.post("/v3/kv/range", messages.member_read_request(_MARK_KEY), deadline)
    return b"".join(entry.value for entry in messages.decode(reply, messages.RangeReply).kvs)


@dataclass(slots=True)
class _Endpoints:
    """The member list that an ``EtcdStore`` shares with its clones. It changes when a member is replaced.

    Attributes:
        current: The members' client endpoints.
        member_count: The cluster size, including members that have no endpoint yet.
        refresh_at_s: The monotonic time at which the next refresh is due.
        mark: The mark of an embedded cluster, once it is known.
    """

    current: tuple[tuple[str, int], ...]
    member_count: int
    refresh_at_s: float = 0.0
    mark: bytes = b""


@dataclass(slots=True)
class _Watch:
    """An open watch that serves ``EtcdStore.wait``.

    Attributes:
        connection: The connection that carries the watch stream.
        prefixes: The watched key prefixes.
        after_revision: The watch reports changes after this revision.
        newest_revision: The revision of the newest change reported so far.
        is_compacted: Whether the watch ended because etcd compacted the requested revisions.
    """

    connection: MemberConnection
    prefixes: tuple[str, ...]
    after_revision: int
    newest_revision: int = 0
    is_compacted: bool = False

    def wait(self, after_revision: int, deadline: Deadline) -> bool:
        """Wait for a change after ``after_revision``. Return False if the deadline passes first."""
        while self.newest_revision <= after_revision:
            line = self.connection.next_line(deadline)
            if line is None:
                return False
            response = messages.decode_watch_result(line)
            if response is None:  # the history was compacted, so a change may have been missed
                self.is_compacted = True
                return True
            self.newest_revision = max([self.newest_revision, *(event.kv.mod_revision for event in response.events)])
        return True
