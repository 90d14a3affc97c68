"""Query other vaults through their control ports, to find out which of them hold a snapshot part."""

import socket
import threading
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from lmres.errors import RecordError, VaultAway
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey
from lmres.gemini.protocol.messages import VaultPeer
from lmres.gemini.wire.channel import pack, read_message
from lmres.system.auth import Secret
from lmres.system.handshake import VAULT, perform_handshake

QUERY_TIMEOUT_S = 3.0
LIST_TIMEOUT_S = 10.0
MAX_CONCURRENT_QUERIES = 32
_Answer = TypeVar("_Answer")


class VaultQueryClient:
    """A blocking request-response connection to a vault's control port. All failures raise VaultAway.

    Args:
        peer: The vault to connect to.
        run_id: The run to which the vault must belong.
        secret: The shared secret for authentication, if any.
        timeout_s: The timeout for connecting and for each socket operation.
    """

    def __init__(self, peer: VaultPeer, *, run_id: str, secret: Secret | None, timeout_s: float) -> None:
        self._name = f"the snapshot process of {peer.node_id} at {peer.address}:{peer.port}"
        try:
            self._sock = socket.create_connection((peer.address, peer.port), timeout=timeout_s)
        except OSError as error:
            raise VaultAway(f"{self._name} is unreachable ({error})") from error

        try:
            perform_handshake(self._sock, VAULT, secret, timeout_s=timeout_s)
            welcome = self.request(messages.VaultHello(run_id=run_id, node_id=""), messages.VaultWelcome)
        except OSError as error:
            self.close()
            raise VaultAway(f"{self._name} did not accept the connection ({error})") from error
        except VaultAway:
            self.close()
            raise

        self.parts_port = welcome.parts_port
        self.further = welcome.further

    def request(self, message: messages.VaultMessage, expected: type[_Answer]) -> _Answer:
        """Send a message and return the reply, which must be of the ``expected`` type."""
        try:
            self._sock.sendall(pack(message))
            answer = read_message(self._sock.recv, messages.MAX_MESSAGE_BYTES)
        except (OSError, RecordError) as error:
            raise VaultAway(f"{self._name} did not answer ({error})") from error

        if isinstance(answer, expected):
            return answer
        if isinstance(answer, messages.ClientRefused):
            raise VaultAway(f"{self._name} refused the request: {answer.why}")
        raise VaultAway(f"{self._name} sent an unexpected reply: {answer!r:.100}")

    def close(self) -> None:
        self._sock.close()


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultContents:
    """The result of asking one vault which snapshots it has.

    Attributes:
        parts_port: The port on which the vault serves parts.
        further: The vault's further addresses for fetching parts.
        copies: The snapshots in the vault's memory, including peer copies, or those in its checkpoint files.
        kept: The keys that all vaults of the group retain, as far as this vault knows.
        problem: Why the query failed, or an empty string on success.
    """

    peer: VaultPeer
    parts_port: int = 0
    further: messages.PartAddresses = field(default_factory=messages.PartAddresses)
    copies: tuple[SnapshotInfo, ...] = ()
    kept: tuple[SnapshotKey, ...] = ()
    problem: str = ""


def query_vaults(
    vaults: Sequence[VaultPeer],
    key: SnapshotKey | None,
    *,
    run_id: str,
    secret: Secret | None,
    timeout_s: float = LIST_TIMEOUT_S,
    in_files: bool = False,
) -> list[VaultContents]:
    """Ask several vaults concurrently which snapshots they have.

    Args:
        vaults: The vaults to query.
        key: The snapshot key to list, or None for all keys.
        run_id: The run to which the vaults must belong.
        secret: The shared secret for authentication, if any.
        timeout_s: The socket timeout for each vault.
        in_files: Whether to list each host's checkpoint files instead of its memory.

    Returns:
        One result per vault, in the order of ``vaults``. A failed query has ``problem`` set.
    """

    def query(peer: VaultPeer) -> VaultContents:
        try:
            with closing(VaultQueryClient(peer, run_id=run_id, secret=secret, timeout_s=timeout_s)) as connection:
                answer = connection.request(messages.ListSnapshots(key, in_files), messages.Snapshots)
        except VaultAway as error:
            return VaultContents(peer=peer, problem=str(error))
        return VaultContents(
            peer=peer,
            parts_port=connection.parts_port,
            further=connection.further,
            copies=answer.copies,
            kept=answer.kept,
        )

    with ThreadPoolExecutor(MAX_CONCURRENT_QUERIES, "vault-ask") as pool:
        return list(pool.map(query, vaults))


@dataclass(frozen=True, slots=True)
class PartHolder:
    """A vault from which a specific part can be fetched.

    Attributes:
        port: The port of the vault's part server.
        ranks: The ranks whose snapshots in that vault contain the part.
        further: The vault's further addresses for fetching parts.
    """

    peer: VaultPeer
    port: int
    ranks: tuple[int, ...]
    further: messages.PartAddresses


class PartLocator:
    """Finds the vaults that hold the parts for a restore. Thread-safe.

    The first lookup queries all vaults concurrently, and waits at most ``QUERY_TIMEOUT_S`` for them.

    Args:
        sources: The vaults to query.
        digests: The digests of all parts that may be looked up.
        run_id: The run to which the vaults must belong.
        secret: The shared secret for authentication, if any.
    """

    def __init__(
        self, sources: Iterable[VaultPeer], digests: Iterable[str], *, run_id: str, secret: Secret | None
    ) -> None:
        self._connect = partial(VaultQueryClient, run_id=run_id, secret=secret, timeout_s=QUERY_TIMEOUT_S)
        self._request = messages.FindParts(sorted(set(digests)))
        self._lock = threading.Lock()
        self.query_count = 0
        """The number of times that the vaults have been queried."""
        self.unresponsive = tuple(sources)
        """The vaults that have not answered yet. They may be suspended or partitioned, and may hold a missing part."""
        self._holders: dict[str, list[PartHolder]] = {}
        self._problems: dict[VaultPeer, str] = {}

    def holders(self, digest: str) -> list[PartHolder]:
        """Return the vaults that reported having a part. The first call blocks for the initial query."""
        self.query(0)
        return list(self._holders.get(digest, ()))

    @property
    def problems(self) -> list[str]:
        """One line for each vault that did not report its parts."""
        return [
            f"{peer.node_id} at {peer.address}:{peer.port}: {reason}" for peer, reason in list(self._problems.items())
        ]

    def query(self, seen_query_count: int) -> None:
        """Query the vaults that have not answered yet.

        Does nothing if ``query_count`` already exceeds ``seen_query_count``, so concurrent callers share one query.
        """
        with self._lock:
            if self.query_count > seen_query_count:
                return

            pool = ThreadPoolExecutor(max(1, len(self.unresponsive)), "vault-ask")
            futures = {peer: pool.submit(self._query_peer, peer) for peer in self.unresponsive}
            wait(futures.values(), QUERY_TIMEOUT_S)
            pool.shutdown(wait=False)

            unresponsive = []
            for peer, future in futures.items():
                if not self._record_answer(peer, future):
                    unresponsive.append(peer)
            self.unresponsive = tuple(unresponsive)
            self.query_count += 1

    def _record_answer(self, peer: VaultPeer, answer: Future[dict[str, PartHolder]]) -> bool:
        """Record a vault's answer or error. Return False if the vault may still answer a later query."""
        if answer.done():
            error = answer.exception()
        else:
            error = TimeoutError(f"no answer in {QUERY_TIMEOUT_S:g} s")

        if error is not None:
            if isinstance(error, VaultAway) and error.__cause__:
                error = error.__cause__
            self._problems[peer] = str(error)
            may_answer_later = isinstance(error, OSError) and not isinstance(error, ConnectionError)
            return not may_answer_later

        self._problems.pop(peer, None)
        for digest, holder in answer.result().items():
            self._holders.setdefault(digest, []).append(holder)
        return True

    def _query_peer(self, peer: VaultPeer) -> dict[str, PartHolder]:
        with closing(self._connect(peer)) as connection:
            ranks_by_digest = connection.request(self._request, messages.PartHolders).ranks
        return {
            digest: PartHolder(peer, connection.parts_port, ranks, connection.further)
            for digest, ranks in ranks_by_digest.items()
        }


class FileLocator:
    """Finds the checkpoint files of one key on other hosts, for a restore that its own directory cannot serve.

    Thread-safe. Nothing is queried before the first lookup.

    Args:
        sources: The vaults to query.
        key: The key to restore.
        run_id: The run to which the vaults must belong.
        secret: The shared secret for authentication, if any.

    Attributes:
        problems: Why each vault that has not answered failed in the latest query.
    """

    def __init__(self, sources: Sequence[VaultPeer], key: SnapshotKey, *, run_id: str, secret: Secret | None) -> None:
        self._query = partial(query_vaults, key=key, run_id=run_id, secret=secret, in_files=True)
        self._lock = threading.Lock()
        self._unanswered = list(sources)
        self._files: list[tuple[VaultContents, SnapshotInfo]] = []
        self.problems: list[str] = []

    def files(self) -> Iterator[tuple[VaultContents, SnapshotInfo]]:
        """Yield each snapshot with the vault that serves its file.

        The known files come first. If the caller needs more, the vaults that have not answered yet are queried.
        """
        known_files = self._files
        yield from known_files
        with self._lock:
            answers = self._query(self._unanswered)
            self._unanswered = [vault.peer for vault in answers if vault.problem]
            self.problems = [vault.problem for vault in answers if vault.problem]
            self._files = [*self._files, *((vault, copy) for vault in answers for copy in vault.copies)]
        yield from self._files[len(known_files) :]
