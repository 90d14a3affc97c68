"""What members send each other when they meet: results that some lack, and the state for newcomers."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch

from lmres.quorum.collectives import transport
from lmres.quorum.collectives.connector import Connector, EpochSource
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.reconfigure import Reconfiguration
from lmres.quorum.collectives.threads import Threads
from lmres.quorum.collectives.units import Units
from lmres.quorum.epoch import Agreement, MemberProgress, PreCopy
from lmres.rendezvous.protocol.records import Epoch
from lmres.system.auth import Secret


class HandOver:
    """Both ends of these transfers. ``secret``: that of the run."""

    def __init__(self, connector: Connector, epochs: EpochSource, threads: Threads, secret: Secret | None) -> None:
        self.secret = secret
        self.state: Callable[[MemberProgress, bool], object] = lambda newcomer, far: None
        """Returns what a newcomer needs, given its progress and whether it is still far behind."""
        self.on_link: Callable[[GlooGroup], None] | None = None
        """Begins to send a pre-copy over this link. None: this program sends none."""
        self.precopy = PreCopy.NONE
        """What this process asks for as a newcomer (see ``MemberProgress``)."""
        self.digests: dict[str, str] = {}
        """See ``MemberProgress``."""
        self.memory: torch.Tensor | None = None
        """Where to receive the state of another member, if it fits there."""
        self._connector, self._epochs, self._threads = connector, epochs, threads
        self._link: tuple[GlooGroup, str] | None = None

    def offer(self) -> PreCopy:
        """Return what this process can do for a newcomer that asks for a pre-copy."""
        if self.on_link is None:
            return PreCopy.NONE
        return PreCopy.READY if self.link is None else PreCopy.SENDING

    def pass_results(self, now: Reconfiguration, agreed: Agreement, units: Sequence[Units]) -> None:
        """Send the results of finished units to those that lack them, or receive them."""
        for order in agreed.hand_overs:
            if order.sender == now.control.rank:
                for receiver in order.receivers:
                    with self._serving(now, receiver):
                        transport.send(now.control, receiver, units[order.group].result(), self.secret)
            elif now.control.rank in order.receivers:
                units[order.group].take(transport.receive(now.control, order.sender, self.secret))

    def receive(self, now: Reconfiguration, agreed: Agreement) -> Any:
        """Return what the sender gives this newcomer."""
        assert agreed.sender is not None
        control = now.control
        if control.rank == agreed.linked:
            self._open_link(now, (agreed.sender, control.rank))
        if control.rank in agreed.with_digests:
            transport.send(control, agreed.sender, self.digests, self.secret)
        what = "the rest of the state" if control.rank in agreed.with_digests else "the state"
        what = "" if control.rank in agreed.far else what
        return transport.receive(control, agreed.sender, self.secret, self.memory, what=what)

    def give(self, now: Reconfiguration, agreed: Agreement, progress: Sequence[MemberProgress]) -> None:
        """Send the newcomers what they need. The states come last: they take long, and all else has a time limit."""
        control, found = now.control, list(progress)
        if agreed.linked is not None:
            assert self.on_link is not None
            self.on_link(self._open_link(now, (control.rank, agreed.linked)))
        for i in agreed.with_digests:
            with self._serving(now, i):
                found[i] = replace(
                    found[i], digests=transport.receive(control, i, self.secret, within_s=transport.PART_S)
                )
        for i in (*agreed.receivers, *agreed.far):
            with self._serving(now, i):
                transport.send(control, i, self.state(found[i], i in agreed.far), self.secret)

    @contextlib.contextmanager
    def _serving(self, now: Reconfiguration, receiver: int) -> Iterator[None]:
        """Continue without this member if the block, which sends it something, fails."""
        try:
            yield
        except Exception as error:  # for example, the program has something that can not be pickled
            if isinstance(error, GroupBroken) and not isinstance(error, transport.TooSlow):
                raise  # a member has died
            self._epochs.remove(now.epoch.members[receiver], f"it can not get what it needs: {error!r}")
            raise GroupBroken(str(error)) from error

    # -- the link for a pre-copy ---------------------------------------------------------------------------------------

    @property
    def link(self) -> GlooGroup | None:
        """A group of this process and one of another replica, for a pre-copy. It outlives epochs, but not that replica.
        One thread owns it, and must call ``end_link``."""
        link = self._link
        return link[0] if link is not None else None

    def end_link(self, link: GlooGroup) -> None:
        """Close a link, which its owner does not use any more."""

        def free() -> None:
            link.leave()
            link.free()

        link.cut()
        with self._threads.changed:
            if self.link is link:
                self._link = None
        self._threads.start(free, "lmres-free")

    def cut_link(self, unless_in: Epoch | None = None) -> None:
        """Make the owner of the link end it, unless the other replica is in this epoch."""
        link = self._link
        if link is not None and (unless_in is None or unless_in.index(link[1]) is None):
            link[0].cut()

    def _open_link(self, now: Reconfiguration, pair: tuple[int, int]) -> GlooGroup:
        """Connect two members of a reconfiguration, given by their index. Raises GroupBroken."""
        rank = pair.index(now.control.rank)
        link = self._connector.connect(now, "link", GlooGroup, rank, 2)
        with self._threads.changed:
            self._link = link, now.epoch.members[pair[1 - rank]].life
        return link
