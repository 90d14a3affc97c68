"""A client that follows its run to a new store at the same endpoint, as after a reboot of the store's host.

The run's vaults keep working meanwhile, so the run cannot change its secret. A new store that has created another one
takes over the run's secret instead:

1. A surviving agent gets into the new store as any new agent would. If its run is private, the store must prove one of
   the user's secrets. Otherwise the run would admit any host to the vacant place of the store's host, so the store
   needs no proof, unless the old agent of that host still answers.
2. The agent reads the new store as a *visitor*. Only before its first write, when it has decided to restore its run
   there, does it hand over the secret.
3. The store then closes all other connections. Its own agents find that it has another secret, and start over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial

from lmres.errors import RunSuperseded, StoreError, StoreProtocolError, StoreReplaced, StoreSecretMismatch
from lmres.store.api import Get, Range, Txn, TxnResult
from lmres.store.tcp.client import StoreChannel, TcpStore
from lmres.store.tcp.joining import prove_or_ask, prove_secret
from lmres.system.addresses import current_addresses
from lmres.system.auth import Secret
from lmres.system.daemon_threads import run_in_daemon_thread
from lmres.system.sockets import Deadline, SocketAddress, lookup
from lmres.system.user_secret import is_run_secret_copy

_ADVICE = "Start its agent as the same user, with the home or the checkpoint directory that the run's hosts share"


class _OtherSecret(StoreReplaced):
    """The store at ``address`` does not have the run's secret."""

    def __init__(self, message: str, address: str) -> None:
        super().__init__(message)
        self.address = address


class FollowingTcpStore(TcpStore):
    """A ``TcpStore`` that raises StoreReplaced instead of StoreLost, once, and then uses the new store.

    Attributes:
        get_candidates: Returns the secrets with which to get into a store that lacks the run's secret. It is set only
            for the one client of an agent that restores the run. Its clones follow once that is done.
    """

    get_candidates: Callable[[], Iterable[tuple[str | None, Secret | None]]] | None = None
    _clones: tuple[FollowingTcpStore, ...] = ()
    _visitor: TcpStore | None = None
    _lookup: Future[tuple[str, ...]] | None = None
    _moved_to: tuple[str, ...] = ()
    """The addresses of the endpoint's name, as of an earlier attempt to connect."""

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        visitor = self._visitor
        if visitor is not None:
            try:
                if all(isinstance(op, Get | Range) for op in (*txn.success, *txn.failure)):
                    return visitor.transact(txn, timeout_ms=timeout_ms)
                assert self.secret is not None
                visitor.hand_over(self.secret, self.access.first_guest, timeout_ms=timeout_ms)
            except StoreError as error:
                self._end_visit()
                raise StoreReplaced(f"the new store does not have the run's secret yet: {error}") from error
            self._end_visit()
            self._follow(visitor.store_id, visitor.addresses)

        try:
            return super().transact(txn, timeout_ms=timeout_ms)
        except _OtherSecret as error:
            if self.get_candidates is not None and self.secret is not None:
                self._visit(error.address, self.get_candidates(), timeout_ms)
            raise

    def clone(self) -> TcpStore:
        clone = super().clone()
        assert isinstance(clone, FollowingTcpStore)
        self._clones += (clone,)
        return clone

    def close(self) -> None:
        self._end_visit()
        super().close()

    def _visit(self, address: str, candidates: Iterable[tuple[str | None, Secret | None]], timeout_ms: int) -> None:
        visitor = TcpStore((self._host, self._port), client_id=self._client_id, addresses=(address,))
        visitor.access.host_addresses = self.access.host_addresses
        with_files = [(file, secret) for file, secret in candidates if file is not None]
        try:
            if self.access.is_private or self.access.is_store_host_alive(address):
                proofs = ((file, secret) for file, secret in with_files if not is_run_secret_copy(file))
                prove_secret(visitor, proofs, timeout_ms=timeout_ms)
            else:
                prove_or_ask(visitor, with_files, timeout_ms=timeout_ms)
        except StoreError as error:
            visitor.close()
            problem = (
                "has not proven that it is this user's" if type(error) is StoreSecretMismatch else f"says: {error}"
            )
            raise StoreReplaced(f"a new {self._name} {problem}, so the run does not move to it. {_ADVICE}") from error

        if visitor.store_id == self.store_id:
            visitor.close()
            raise RunSuperseded("agents that have outlived an earlier store have brought their run's secret")
        self._visitor = visitor

    def _end_visit(self) -> None:
        visitor = self._visitor
        self._visitor = None
        if visitor is not None:
            visitor.close()

    def _follow(self, store_id: str | None, addresses: tuple[str, ...]) -> None:
        self.store_id = store_id
        self._lookup = None
        if self.addresses:
            self.addresses = addresses
        for clone in self._clones:  # a call to the old address could block for its whole timeout
            clone._follow(store_id, addresses)
            if (channel := clone._channel) is not None:
                channel.abort()

    def _open(self, channel: StoreChannel, deadline: Deadline) -> str:
        if self.store_id is None:
            return super()._open(channel, deadline)
        try:
            store_id = super()._open(channel, deadline)
        except StoreSecretMismatch as error:
            raise _OtherSecret(self._replaced_message, channel.peer_address) from error
        except StoreProtocolError as error:
            raise StoreReplaced(str(error)) from error
        if store_id != self.store_id:
            self._follow(store_id, (channel.peer_address,))
            raise StoreReplaced(self._replaced_message)
        return store_id

    @property
    def _replaced_message(self) -> str:
        return f"a new store answers at {self._host} port {self._port}"

    def _targets(self, deadline: Deadline) -> list[SocketAddress]:
        """Try the pinned addresses, and then those that the name has now. The lookup never delays a call."""
        targets = super()._targets(deadline)
        if self.store_id is None or not self.addresses:
            return targets
        if self._lookup is None or self._lookup.done():
            self._moved_to = self._lookup.result() if self._lookup is not None else ()
            self._lookup = run_in_daemon_thread(partial(current_addresses, self._host))
        moved = (address for address in self._moved_to if address not in self.addresses)
        return targets + [target for host in moved for target in lookup(host, self._port, deadline, self._closed)]
