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
from lmres.quorum.collectives.connector import EpochConnector
from lmres.quorum.collectives.gloo import GroupBroken
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.states import JoiningQuorum
from lmres.quorum.collectives.units import UnitTracker
from lmres.quorum.epoch import MemberProgress, ReconciliationPlan, donor_timeout_s, has_alternative_donor
from lmres.system.auth import Secret
from lmres.system.time_limit import DEFAULT_TICK_S, TimeLimit


class StateTransport(Protocol):
    """Takes a state to a newcomer on another way than the members' own connections."""

    def send(self, connected: ConnectedEpoch, receiver: int, state: object) -> None: ...
    def fetch(self, connected: ConnectedEpoch, donor: int, offer: object) -> object: ...


class ReplicatedProgram:
    """What the replicas ask of the program that they train. This base is a program without any state.

    Attributes:
        carrier: Sends and fetches the state, in place of the members' own connections.
    """

    custom_transport: StateTransport | None = None

    def get_state(self, *, variables_only: bool) -> object:
        """Return the state for a newcomer. One that ``is_far`` from entering gets only the variables."""
        return None

    def completed_steps(self) -> int:
        """Return the number of optimizer steps, 0 if it is not known. It is ahead of the last boundary's."""
        return 0

    def call_site(self) -> str:
        """Return where the program is now, as a text that is the same on all replicas."""
        return ""

    def before_donation(self, step: int) -> None:
        """Prepare to meet a newcomer, at the boundary after this step."""

    def before_restart_all(self) -> None:
        """Prepare the end of this process, after which all replicas begin together again."""

    def on_step_skipped(self, error: Exception) -> None:
        """Note that this process has given up its step, because the others have a newer state."""


class StateTransfer:
    """Both ends of the transfers in a meeting.

    Attributes:
        patience_s: The time that this process wants the next sender to get (``sender_patience_s``).
    """

    def __init__(self, connector: EpochConnector, secret: Secret | None) -> None:
        self.secret = secret
        self.requested_timeout_s = 0.0
        self._connector = connector
        self._membership = connector.membership
        self._threads = connector.threads
        self._min_timeout_s = connector.config.state_dict_timeout_s
        self._timeout_s = connector.config.state_dict_timeout_s
        self._other_donors: set[str] = set()
        """The other incarnations that have the state, in the present meeting."""

    def execute(
        self,
        connected: ConnectedEpoch,
        plan: ReconciliationPlan,
        progress: Sequence[MemberProgress],
        trackers: Sequence[UnitTracker],
        program: ReplicatedProgram,
        request: JoiningQuorum | None,
    ) -> object:
        """Send and receive what the members have agreed on. Return what this newcomer gets, which has asked with
        ``request``. ``units``: those of this process, by the number of their group. Raises GroupBroken."""
        rank = connected.control.rank
        self._timeout_s = donor_timeout_s(progress, self._min_timeout_s)
        other_holders = set(plan.participants) - {*plan.receivers, rank}
        self._other_donors = {connected.epoch.members[index].life for index in other_holders}

        self._connector.deadline.set_transferring(True)
        try:
            for transfer in plan.result_transfers:
                if transfer.sender == rank:
                    for receiver in transfer.receivers:
                        with self._evict_on_failure(connected, receiver):
                            transport.send(connected.control, receiver, trackers[transfer.group].result(), self.secret)
                elif rank in transfer.receivers:
                    trackers[transfer.group].adopt_result(
                        transport.receive(connected.control, transfer.sender, self.secret)
                    )
            connected.set_participants(plan.participants)

            if rank == plan.donor:
                self._send_state(connected, plan, program, request)
            if request is not None and rank in (*plan.receivers, *plan.variable_receivers):
                return self._receive_state(connected, plan, program.custom_transport, request)
            return None
        finally:
            self._connector.deadline.set_transferring(False)

    def _receive_state(
        self,
        connected: ConnectedEpoch,
        plan: ReconciliationPlan,
        custom_transport: StateTransport | None,
        request: JoiningQuorum,
    ) -> object:
        assert plan.donor is not None
        control = connected.control
        deadline = self._connector.deadline
        log_label = "" if control.rank in plan.variable_receivers else "the state"
        self.requested_timeout_s = 2 * self._timeout_s

        # The program's own timeout may end the wait for the sender, but not a transfer to another newcomer.
        first_receiver = (*plan.receivers, *plan.variable_receivers)[0]
        deadline.set_transferring(control.rank != first_receiver)
        received: object = transport.receive(
            control,
            plan.donor,
            self.secret,
            request.recv_buffer,
            log_label=log_label,
            on_begin=lambda: deadline.set_transferring(True),
        )
        if custom_transport is not None:
            received = custom_transport.fetch(connected, plan.donor, received)
        self.requested_timeout_s = 0.0
        return received

    def _send_state(
        self,
        connected: ConnectedEpoch,
        plan: ReconciliationPlan,
        program: ReplicatedProgram,
        request: JoiningQuorum | None,
    ) -> None:
        """Send the newcomers what they need, the complete states first."""
        control = connected.control
        load_snapshot = request.load_snapshot if request is not None else None
        for receiver in (*plan.receivers, *plan.variable_receivers):
            with self._evict_on_failure(connected, receiver):
                start_s = time.monotonic()
                with self.leave_on_timeout(connected, "state_dict") as limit:
                    if load_snapshot is not None:
                        state = load_snapshot()
                    else:
                        state = program.get_state(variables_only=receiver in plan.variable_receivers)
                    if program.custom_transport is None:
                        state = transport.pack(state)
                elapsed_s = time.monotonic() - start_s - limit.suspended_s()

                if program.custom_transport is None:
                    transport.send(control, receiver, state, self.secret)
                else:
                    program.custom_transport.send(connected, receiver, state)
                self.requested_timeout_s = 2 * elapsed_s
                del state  # before the next one is made

    @contextlib.contextmanager
    def leave_on_timeout(
        self, connected: ConnectedEpoch, call_name: str, extra_timeout_s: float = 0.0
    ) -> Iterator[TimeLimit]:
        """Let the others go on without this member if the block, which calls the program, does not end in time.
        ``more_s``: for a transfer, as long as no member has left the meeting."""
        limit = TimeLimit(self._timeout_s + extra_timeout_s)
        limit_after_abort = TimeLimit(self._timeout_s)
        returned = threading.Event()

        def watchdog() -> None:
            while not returned.wait(DEFAULT_TICK_S) and not self._threads.stopping.is_set():
                if not connected.control.is_broken:
                    limit_after_abort.restart()
                has_timed_out = limit.is_expired() or limit_after_abort.is_expired()
                if has_timed_out and has_alternative_donor(self._other_donors, self._connector.newest.epoch):
                    reason = f"its {call_name} call did not return within {self._timeout_s:.0f} s"
                    self._membership.remove(connected.epoch.members[connected.control.rank], reason)
                    return

        self._threads.start(watchdog, "lmres-hand-over")
        try:
            yield limit
        finally:
            returned.set()

    @contextlib.contextmanager
    def _evict_on_failure(self, connected: ConnectedEpoch, receiver: int) -> Iterator[None]:
        """Continue without this member if the block, which sends it something, fails."""
        try:
            yield
        except Exception as error:  # for example, the program has something that can not be pickled
            if isinstance(error, GroupBroken) and not isinstance(error, transport.TooSlow):
                raise  # a member has died
            self._membership.remove(
                connected.epoch.members[receiver], f"failed to send it its recovery data: {error!r}"
            )
            raise GroupBroken(str(error)) from error
