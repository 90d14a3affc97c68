"""What members send each other when they meet: results that some lack, and the state for newcomers.

All members wait meanwhile, so each wait has a limit. A sender removes a receiver that does not take its parts. A member
whose program does not return from a call removes itself, if another one has the state.
"""

import contextlib
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Protocol

from lmres.quorum.collectives import transport
from lmres.quorum.collectives.connector import Connector
from lmres.quorum.collectives.gloo import GroupBroken
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.states import Entering
from lmres.quorum.collectives.units import Units
from lmres.quorum.epoch import Agreement, MemberProgress, is_replaceable, sender_patience_s
from lmres.system.auth import Secret
from lmres.system.time_limit import TURN_S, TimeLimit


class Carrier(Protocol):
    """Takes a state to a newcomer on another way than the members' own connections."""

    def send(self, now: ConnectedEpoch, receiver: int, state: object) -> None: ...
    def fetch(self, now: ConnectedEpoch, sender: int, offer: object) -> object: ...


class ReplicatedProgram:
    """What the replicas ask of the program that they train. This base is a program without any state.

    Attributes:
        carrier: Sends and fetches the state, in place of the members' own connections.
    """

    carrier: Carrier | None = None

    def state(self, *, is_far: bool) -> object:
        """Return the state for a newcomer. One that ``is_far`` from entering gets only the variables."""
        return None

    def steps_made(self) -> int:
        """Return the number of optimizer steps, 0 if it is not known. It is ahead of the last boundary's."""
        return 0

    def call_site(self) -> str:
        """Return where the program is now, as a text that is the same on all replicas."""
        return ""

    def before_giving(self, step: int) -> None:
        """Prepare to meet a newcomer, at the boundary after this step."""

    def before_beginning_again(self) -> None:
        """Prepare the end of this process, after which all replicas begin together again."""

    def has_skipped(self, error: Exception) -> None:
        """Note that this process has given up its step, because the others have a newer state."""


class HandOver:
    """Both ends of the transfers in a meeting.

    Attributes:
        patience_s: The time that this process wants the next sender to get (``sender_patience_s``).
    """

    def __init__(self, connector: Connector, secret: Secret | None) -> None:
        self.secret = secret
        self.patience_s = 0.0
        self._connector = connector
        self._membership = connector.membership
        self._threads = connector.threads
        self._least_s = connector.rules.state_s
        self._limit_s = connector.rules.state_s
        self._holders: set[str] = set()
        """The other incarnations that have the state, in the present meeting."""

    def carry_out(
        self,
        now: ConnectedEpoch,
        agreed: Agreement,
        progress: Sequence[MemberProgress],
        units: Sequence[Units],
        program: ReplicatedProgram,
        request: Entering | None,
    ) -> object:
        """Send and receive what the members have agreed on. Return what this newcomer gets, which has asked with
        ``request``. ``units``: those of this process, by the number of their group. Raises GroupBroken."""
        rank = now.control.rank
        self._limit_s = sender_patience_s(progress, self._least_s)
        other_holders = set(agreed.present) - {*agreed.receivers, rank}
        self._holders = {now.epoch.members[index].life for index in other_holders}

        self._connector.deadline.spare(True)
        try:
            for transfer in agreed.hand_overs:
                if transfer.sender == rank:
                    for receiver in transfer.receivers:
                        with self._serving(now, receiver):
                            transport.send(now.control, receiver, units[transfer.group].result(), self.secret)
                elif rank in transfer.receivers:
                    units[transfer.group].take(transport.receive(now.control, transfer.sender, self.secret))
            now.settle(agreed.present)

            if rank == agreed.sender:
                self._give(now, agreed, program, request)
            if request is not None and rank in (*agreed.receivers, *agreed.far):
                return self._receive(now, agreed, program.carrier, request)
            return None
        finally:
            self._connector.deadline.spare(False)

    def _receive(self, now: ConnectedEpoch, agreed: Agreement, carrier: Carrier | None, request: Entering) -> object:
        assert agreed.sender is not None
        control = now.control
        deadline = self._connector.deadline
        log_label = "" if control.rank in agreed.far else "the state"
        self.patience_s = 2 * self._limit_s

        # The program's own timeout may end the wait for the sender, but not a transfer to another newcomer.
        first_receiver = (*agreed.receivers, *agreed.far)[0]
        deadline.spare(control.rank != first_receiver)
        received: object = transport.receive(
            control, agreed.sender, self.secret, request.memory, what=log_label, on_begin=lambda: deadline.spare(True)
        )
        if carrier is not None:
            received = carrier.fetch(now, agreed.sender, received)
        self.patience_s = 0.0
        return received

    def _give(self, now: ConnectedEpoch, agreed: Agreement, program: ReplicatedProgram, own: Entering | None) -> None:
        """Send the newcomers what they need, the complete states first."""
        control = now.control
        load_snapshot = own.stored if own is not None else None
        for receiver in (*agreed.receivers, *agreed.far):
            with self._serving(now, receiver):
                start_s = time.monotonic()
                with self.or_leaving(now, "state_dict") as limit:
                    if load_snapshot is not None:
                        state = load_snapshot()
                    else:
                        state = program.state(is_far=receiver in agreed.far)
                    if program.carrier is None:
                        state = transport.pack(state)
                elapsed_s = time.monotonic() - start_s - limit.missed_s()

                if program.carrier is None:
                    transport.send(control, receiver, state, self.secret)
                else:
                    program.carrier.send(now, receiver, state)
                self.patience_s = 2 * elapsed_s
                del state  # before the next one is made

    @contextlib.contextmanager
    def or_leaving(self, now: ConnectedEpoch, what: str, more_s: float = 0.0) -> Iterator[TimeLimit]:
        """Let the others go on without this member if the block, which calls the program, does not end in time.
        ``more_s``: for a transfer, as long as no member has left the meeting."""
        limit = TimeLimit(self._limit_s + more_s)
        limit_after_abort = TimeLimit(self._limit_s)
        returned = threading.Event()

        def watchdog() -> None:
            while not returned.wait(TURN_S) and not self._threads.leaving.is_set():
                if not now.control.is_broken:
                    limit_after_abort.restart()
                has_timed_out = limit.is_over() or limit_after_abort.is_over()
                if has_timed_out and is_replaceable(self._holders, self._connector.newest.epoch):
                    reason = f"its {what} call did not return within {self._limit_s:.0f} s"
                    self._membership.remove(now.epoch.members[now.control.rank], reason)
                    return

        self._threads.start(watchdog, "lmres-hand-over")
        try:
            yield limit
        finally:
            returned.set()

    @contextlib.contextmanager
    def _serving(self, now: ConnectedEpoch, receiver: int) -> Iterator[None]:
        """Continue without this member if the block, which sends it something, fails."""
        try:
            yield
        except Exception as error:  # for example, the program has something that can not be pickled
            if isinstance(error, GroupBroken) and not isinstance(error, transport.TooSlow):
                raise  # a member has died
            self._membership.remove(now.epoch.members[receiver], f"failed to send it its recovery data: {error!r}")
            raise GroupBroken(str(error)) from error
