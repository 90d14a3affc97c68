"""Have copies made on other vaults: announce the snapshots sealed here, and track which vaults hold them.

Rules:

1. The owner announces a snapshot (a manifest), and the holder fetches the parts it lacks. Nothing is pushed.
2. An announcement is repeated until it is answered, so a lost message costs only time.
3. If a peer cannot be reached for ``OUT_OF_REACH_S``, the vault no longer waits for it. Captures go on with fewer
   copies, which is reported once. The peer counts again when it is back. One without memory counts again in the next
   generation.
"""

from __future__ import annotations

from collections.abc import Callable

from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import Copy, Key
from lmres.gemini.protocol.messages import Assignment, VaultMessage, VaultPeer
from lmres.gemini.vault.replication.links import VaultLink
from lmres.gemini.vault.services import Services

OUT_OF_REACH_S = 2.0
UNREACHABLE = "cannot be reached"
"""Says in ``VaultSummary.problem`` that another vault does not answer."""
_ANNOUNCE_AGAIN_S = 1.0
_MAX_KEYS = 8


class _Holder:
    """A vault that should hold copies of our snapshots."""

    def __init__(self, link: VaultLink, since_s: float) -> None:
        self.link = link
        self.since_s = since_s  # since when it has been disconnected
        self.excluded = ""  # why the vault does not wait for it
        self.full = ""  # why it has no memory for copies
        self.held: dict[int, set[Key]] = {}
        self.never: dict[int, set[Key]] = {}

    def has(self, rank: int, key: Key) -> bool:
        return key in self.held.get(rank, ())


class CopyAnnouncer:
    """Has snapshots copied to other vaults.

    ``sealed_copies``: returns the snapshots that are readable here. ``own_bytes``: returns the size of a rank's buffers
    for its own part.
    """

    def __init__(
        self,
        services: Services,
        *,
        parts_port: int,
        sealed_copies: Callable[[], list[Copy]],
        own_bytes: Callable[[int], int],
        on_change: Callable[[], None],
    ) -> None:
        self._services = services
        self._parts_port = parts_port
        self._sealed_copies = sealed_copies
        self._own_bytes = own_bytes
        self._on_change = on_change
        self._holders: dict[VaultPeer, _Holder] = {}
        self._generation = 0
        self._reported: tuple[int, int] | None = None
        services.loop.after(_ANNOUNCE_AGAIN_S, self._announce_again)

    def assign(self, assignment: Assignment) -> None:
        new = assignment.generation != self._generation
        self._generation = assignment.generation
        wanted = [peer for peer in assignment.peers if peer.node_id != self._services.options.node_id]
        if not assignment.ranks:
            wanted = []
        for peer in [peer for peer in self._holders if peer not in wanted]:
            self._holders.pop(peer).link.close()
        for holder in self._holders.values():
            if new:  # a peer may have dropped copies at the change of generation, so it has to confirm them again
                holder.held.clear()
                holder.never.clear()
                holder.full = ""
                holder.since_s = self._services.loop.attended_s
        for peer in wanted:
            if peer not in self._holders:
                self._holders[peer] = self._hold(peer)
        self._reported = None
        if self._holders:
            self._services.loop.after(OUT_OF_REACH_S + 0.05, self._check_peers)
        self.announce_all()

    def announce(self, copy: Copy) -> None:
        """Announce a sealed snapshot to every peer that lacks it."""
        for holder in self._holders.values():
            self._manifest(holder, copy)

    def announce_all(self) -> None:
        for copy in self._sealed_copies():
            self.announce(copy)

    def announce_anew(self, key: Key) -> None:
        """Forget the answers about this key, since peers drop the copies of a key while it is dead."""
        for holder in self._holders.values():
            for keys in (*holder.held.values(), *holder.never.values()):
                keys.discard(key)
        self.announce_all()

    def withdrawn(self, copy: Copy) -> None:
        """Tell every peer that holds this snapshot that it must not be used."""
        for holder in self._holders.values():
            if holder.has(copy.rank, copy.key):
                holder.link.send(self._message(copy))

    def verdict(self, rank: int, key: Key) -> bool | None:
        """Return True if every required vault holds the snapshot, False if one may still, None if one never will."""
        counted = [holder for holder in self._holders.values() if not holder.excluded]
        if any(key in holder.never.get(rank, ()) for holder in counted):
            return None
        return all(holder.has(rank, key) for holder in counted)

    def status(self) -> dict[str, object]:
        held, wanted = self._counts()
        return {
            "wanted": wanted,
            "held": held,
            "peers": {
                peer.node_id: {
                    "up": holder.link.up,
                    "problem": holder.excluded,
                    "held": {str(rank): list(max(keys)) for rank, keys in sorted(holder.held.items()) if keys},
                }
                for peer, holder in self._holders.items()
            },
        }

    def leave_group(self) -> None:
        """Disconnect from all peers until the next assignment."""
        for holder in self._holders.values():
            holder.link.close()
        self._holders.clear()

    # -- inside

    def _counts(self) -> tuple[int, int]:
        """Return how many copies of the state are held and how many are wanted, this vault's own included."""
        return 1 + sum(not holder.excluded for holder in self._holders.values()), 1 + len(self._holders)

    def _hold(self, peer: VaultPeer) -> _Holder:
        # The link calls back from the loop only, when the holder is in place.
        link = VaultLink(
            self._services,
            peer,
            on_up=lambda: self._up(peer),
            on_down=lambda _: self._down(peer),
            on_message=lambda message: self._receive(peer, message),
        )
        return _Holder(link, self._services.loop.attended_s)

    def _manifest(self, holder: _Holder, copy: Copy) -> None:
        key = copy.key
        if holder.full or holder.has(copy.rank, key) or key in holder.never.get(copy.rank, ()):
            return
        holder.link.send(self._message(copy))

    def _message(self, copy: Copy) -> messages.Manifest:
        return messages.Manifest(
            generation=self._generation,
            copy=copy,
            parts_address=self._services.options.address,
            parts_port=self._parts_port,
            own_bytes=self._own_bytes(copy.rank),
        )

    def _announce_again(self) -> None:
        self.announce_all()
        self._services.loop.after(_ANNOUNCE_AGAIN_S, self._announce_again)

    def _up(self, peer: VaultPeer) -> None:
        holder = self._holders.get(peer)
        if holder is None:
            return
        # The peer may be a new process that holds nothing.
        holder.held.clear()
        holder.never.clear()
        for copy in self._sealed_copies():
            self._manifest(holder, copy)
        self._check_peers()

    def _down(self, peer: VaultPeer) -> None:
        holder = self._holders.get(peer)
        if holder is not None:
            holder.since_s = self._services.loop.attended_s
            self._services.loop.after(OUT_OF_REACH_S + 0.05, self._check_peers)

    def _receive(self, peer: VaultPeer, message: VaultMessage) -> None:
        holder = self._holders.get(peer)
        if holder is None:
            return
        match message:
            case messages.CopyHeld():
                _note(holder.held, message)
            case messages.CopyNotHeld(full=True):
                holder.full = message.why
                self._check_peers()
            case messages.CopyNotHeld(final=True):
                _note(holder.never, message)
                self._log(peer, message, "will not hold a copy")
            case messages.CopyNotHeld():
                self._log(peer, message, "has no copy yet, trying again")
        self._on_change()

    def _log(self, peer: VaultPeer, message: messages.CopyNotHeld, what: str) -> None:
        self._services.log(f"{peer.node_id} {what} of rank {message.rank}, {message.key}: {message.why}")

    def _check_peers(self) -> None:
        """Exclude peers that are away for too long, include those that are back, and report changes to the agent."""
        now_s = self._services.loop.attended_s
        for holder in self._holders.values():
            away = not holder.link.up and now_s - holder.since_s >= OUT_OF_REACH_S
            holder.excluded = holder.full or (f"{UNREACHABLE} ({holder.link.reason})" if away else "")
        held, wanted = self._counts()
        if (held, wanted) != (self._reported or (wanted, wanted)):
            reasons = [
                f"{peer.node_id}: {holder.excluded}" for peer, holder in self._holders.items() if holder.excluded
            ]
            self._services.emit("copies", {"held": held, "wanted": wanted, "reason": "; ".join(reasons)})
        self._reported = held, wanted
        if any(not holder.link.up and not holder.excluded for holder in self._holders.values()):
            self._services.loop.after(0.5, self._check_peers)
        self._on_change()


def _note(keys: dict[int, set[Key]], message: messages.CopyHeld | messages.CopyNotHeld) -> None:
    """Add the key, and forget all but the newest ones of this rank."""
    keys[message.rank] = set(sorted({*keys.get(message.rank, ()), message.key})[-_MAX_KEYS:])
