"""What members send each other when they meet: results that some lack, and the state for newcomers.

All members wait meanwhile, so each wait has a limit. A sender removes a receiver that does not take its parts. A member
whose program does not return from a call removes itself, if another one has the state.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Protocol

import torch

from lmres.quorum.collectives import transport
from lmres.quorum.collectives.connector import Connector
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.threads import ReplicaThreads
from lmres.quorum.collectives.units import Units
from lmres.quorum.epoch import Agreement, MemberProgress, PreCopy, is_replaceable, sender_patience_s
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.protocol.records import Epoch
from lmres.system.auth import Secret
from lmres.system.time_limit import TURN_S, TimeLimit

STATE_S = 60.0


class Carrier(Protocol):
    """Takes a state to a newcomer on another way than the members' own connections."""

    def send(self, now: ConnectedEpoch, receiver: int, state: Any) -> None: ...

    def fetch(self, now: ConnectedEpoch, sender: int, offer: Any) -> Any: ...


class HandOver:
    """Both ends of these transfers. ``secret``: that of the run."""

    def __init__(
        self, connector: Connector, epochs: Membership, threads: ReplicaThreads, secret: Secret | None
    ) -> None:
        self.secret = secret
        self.state: Callable[[MemberProgress, bool], object] = lambda newcomer, far: None
        """Returns what a newcomer needs, given its progress and whether it is still far behind."""
        self.state_s, self.patience_s = STATE_S, 0.0
        """How long ``state`` may take at least, and what this process asks for (see ``sender_patience_s``)."""
        self.carrier: Carrier | None = None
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
        self._limit_s = STATE_S
        self._holders: set[str] = set()
        """The lives of the other members that have the state, in the present hand-over."""

    def offer(self) -> PreCopy:
        """Return what this process can do for a newcomer that asks for a pre-copy."""
        if self.on_link is None:
            return PreCopy.NONE
        return PreCopy.READY if self.link is None else PreCopy.SENDING

    def begin(self, now: ConnectedEpoch, agreed: Agreement, progress: Sequence[MemberProgress]) -> None:
        """Set the limits for this meeting."""
        self._limit_s = sender_patience_s(progress, self.state_s)
        others = set(agreed.present) - {*agreed.receivers, now.control.rank}
        self._holders = {now.epoch.members[i].life for i in others}

    def pass_results(self, now: ConnectedEpoch, agreed: Agreement, units: Sequence[Units]) -> None:
        """Send the results of finished units to those that lack them, or receive them."""
        for order in agreed.hand_overs:
            if order.sender == now.control.rank:
                for receiver in order.receivers:
                    with self._serving(now, receiver):
                        transport.send(now.control, receiver, units[order.group].result(), self.secret)
            elif now.control.rank in order.receivers:
                units[order.group].take(transport.receive(now.control, order.sender, self.secret))

    def receive(self, now: ConnectedEpoch, agreed: Agreement) -> Any:
        """Return what the sender gives this newcomer."""
        assert agreed.sender is not None
        control = now.control
        if control.rank == agreed.linked:
            self._open_link(now, (agreed.sender, control.rank))
        if control.rank in agreed.with_digests:
            transport.send(control, agreed.sender, self.digests, self.secret)
        what = "the rest of the state" if control.rank in agreed.with_digests else "the state"
        what = "" if control.rank in agreed.far else what
        self.patience_s = 2 * self._limit_s
        # The program's own timeout may end the wait for the sender, but not a transfer to another newcomer.
        self._connector.hands_over = control.rank != (*agreed.receivers, *agreed.far)[0]
        received = transport.receive(control, agreed.sender, self.secret, self.memory, what=what, on_begin=self._flows)
        if self.carrier is not None:
            received = self.carrier.fetch(now, agreed.sender, received)
        self.patience_s = 0.0
        return received

    def _flows(self) -> None:
        self._connector.hands_over = True

    def give(self, now: ConnectedEpoch, agreed: Agreement, progress: Sequence[MemberProgress]) -> None:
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
                began_s = time.monotonic()
                with self.or_leaving(now, "state_dict") as limit:
                    state = self.state(found[i], i in agreed.far)
                    state = transport.pack(state) if self.carrier is None else state
                took_s = time.monotonic() - began_s - limit.missed_s()
                if self.carrier is None:
                    transport.send(control, i, state, self.secret)
                else:
                    self.carrier.send(now, i, state)
                self.patience_s = 2 * took_s
                del state  # before the next one is made

    @contextlib.contextmanager
    def or_leaving(self, now: ConnectedEpoch, what: str, more_s: float = 0.0) -> Iterator[TimeLimit]:
        """Let the others go on without this member if the block, which calls the program, does not end in time.
        ``more_s``: for a transfer, as long as no member has left the meeting."""
        limit, after_cut, has_ended = TimeLimit(self._limit_s + more_s), TimeLimit(self._limit_s), threading.Event()

        def watch() -> None:
            while not has_ended.wait(TURN_S) and not self._threads.leaving.is_set():
                if not now.control.is_broken:
                    after_cut.restart()
                if (limit.is_over() or after_cut.is_over()) and is_replaceable(
                    self._holders, self._connector.newest.epoch
                ):
                    why = f"its {what} has not returned within {self._limit_s:.0f} s"
                    self._epochs.remove(now.epoch.members[now.control.rank], why)
                    return

        self._threads.start(watch, "lmres-hand-over")
        try:
            yield limit
        finally:
            has_ended.set()

    @contextlib.contextmanager
    def _serving(self, now: ConnectedEpoch, receiver: int) -> Iterator[None]:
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

    def _open_link(self, now: ConnectedEpoch, pair: tuple[int, int]) -> GlooGroup:
        """Connect two members of a reconfiguration, given by their index. Raises GroupBroken."""
        rank = pair.index(now.control.rank)
        link = self._connector.connect(now, "link", GlooGroup, rank, 2)
        with self._threads.changed:
            self._link = link, now.epoch.members[pair[1 - rank]].life
        return link
