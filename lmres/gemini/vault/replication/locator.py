"""Find out which vaults have which parts. All vaults are asked at once, over their control ports."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import TypeAlias

from lmres.errors import RecordError
from lmres.gemini.protocol import messages
from lmres.gemini.wire.channel import MessageReader, pack
from lmres.system.auth import Secret
from lmres.system.handshake import VAULT, shake_hands

ASK_S = 3.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PartHolder:
    """A vault that has a part. ``port``: where parts are fetched. ``ranks``: whose snapshots there contain the part."""

    node_id: str
    address: str
    port: int
    ranks: tuple[int, ...]


_Reply: TypeAlias = list[tuple[str, PartHolder]]


class PartLocator:
    """Asks the vaults when it is first needed, and waits at most ``ASK_S`` for their answers. Any thread."""

    def __init__(
        self,
        sources: Iterable[messages.VaultPeer],
        digests: Iterable[str],
        *,
        run_id: str,
        node_id: str,
        secret: Secret | None = None,
    ) -> None:
        self._secret = secret
        self._digests = sorted(set(digests))
        self._hello = messages.VaultHello(run_id=run_id, node_id=node_id)
        self._lock = threading.Lock()
        self.rounds = 0
        """How often the vaults were asked."""
        self.silent = tuple(source for source in sources if source.node_id != node_id)
        """The vaults that did not answer. They may be stopped or cut off, and may have a missing part."""
        self._found: dict[str, list[PartHolder]] = {}
        self._problems: dict[messages.VaultPeer, str] = {}

    def holders(self, digest: str) -> list[PartHolder]:
        self.ask(0)
        return list(self._found.get(digest, ()))

    @property
    def problems(self) -> list[str]:
        """One line for each vault that did not report its parts."""
        return [f"{peer.node_id} at {peer.address}:{peer.port}: {why}" for peer, why in list(self._problems.items())]

    def ask(self, rounds: int) -> None:
        """Ask the vaults that have not answered, unless more than ``rounds`` rounds were already made."""
        with self._lock:
            if self.rounds > rounds:
                return
            pool = ThreadPoolExecutor(max(1, len(self.silent)), "vault-ask")
            asked = {peer: pool.submit(self._ask, peer) for peer in self.silent}
            wait(asked.values(), ASK_S)
            pool.shutdown(wait=False)
            self.silent = tuple(peer for peer, answer in asked.items() if not self._take_answer(peer, answer))
            self.rounds += 1

    def _take_answer(self, peer: messages.VaultPeer, answer: Future[_Reply]) -> bool:
        """Store an answer. Return whether it settles what this vault has."""
        error = answer.exception() if answer.done() else TimeoutError(f"no answer in {ASK_S:g} s")
        if error is not None:
            self._problems[peer] = str(error)
            return not isinstance(error, OSError) or isinstance(error, ConnectionError)
        self._problems.pop(peer, None)
        for digest, holder in answer.result():
            self._found.setdefault(digest, []).append(holder)
        return True

    def _ask(self, peer: messages.VaultPeer) -> _Reply:
        """Raises OSError or RecordError."""
        with socket.create_connection((peer.address, peer.port), timeout=ASK_S) as sock:
            shake_hands(sock, VAULT, self._secret, timeout_s=ASK_S)
            sock.sendall(pack(self._hello) + pack(messages.WhoHas(self._digests)))
            reader = MessageReader(sock)
            welcome, holders = self._next(reader), self._next(reader)
        if not isinstance(welcome, messages.VaultWelcome) or not isinstance(holders, messages.Holders):
            raise RecordError(f"it sent {welcome!r:.100} and {holders!r:.100} instead of what it has")
        port = welcome.parts_port
        return [
            (digest, PartHolder(node_id=peer.node_id, address=peer.address, port=port, ranks=ranks))
            for digest, ranks in holders.ranks.items()
        ]

    @staticmethod
    def _next(reader: MessageReader) -> messages.VaultMessage:
        found = reader.read()
        if found is None:
            raise RecordError("the connection ended before an answer")
        if isinstance(found[0], messages.ClientRefused):
            raise RecordError(found[0].why)
        return found[0]
