"""Run the transfers of a reconciliation: missing collective results, and the training state for joining replicas.

All members wait during these transfers, so every wait has a timeout. A sender evicts a receiver to which no data
flows. A member whose program hangs in a callback evicts itself, provided that another member has the state.
"""

import contextlib
import math
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Protocol

from lmres.quorum.collectives import transport
from lmres.quorum.collectives.connector import EpochConnector
from lmres.quorum.collectives.direct_link import DirectLinks
from lmres.quorum.collectives.gloo import GroupBroken
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.states import JoiningQuorum
from lmres.quorum.collectives.units import UnitTracker
from lmres.quorum.epoch import MemberProgress, ReconciliationPlan, donor_timeout_s, has_alternative_donor
from lmres.system.auth import Secret
from lmres.system.time_limit import DEFAULT_TICK_S, TimeLimit


class StateTransport(Protocol):
    """Transfers the training state to a joining replica over a channel other than the epoch's control group."""

    def send(self, connected: ConnectedEpoch, receiver: int, state: object) -> None:
        """Send an offer to member ``receiver`` over the control group, and then deliver ``state``."""

    def fetch(self, connected: ConnectedEpoch, donor: int, offer: object) -> object:
        """Fetch and return the state that member ``donor`` announced in ``offer``."""


class ReplicatedProgram:
    """The callbacks through which a ``QuorumSession`` accesses the training program.

    The default implementations describe a program without state.

    Attributes:
        custom_transport: If set, transfers the state instead of the epoch's control group.
    """

    custom_transport: StateTransport | None = None

    def get_state(self, *, variables_only: bool) -> object:
        """Return the state to send to a joining replica: the complete state, or only the program's variables."""
        return None

    def completed_steps(self) -> int:
        """Return the number of optimizer steps, or 0 if unknown. It may be ahead of the last step boundary."""
        return 0

    def call_site(self) -> str:
        """Return the program's current code location, as a string that is the same on all replicas."""
        return ""

    def before_donation(self, step: int) -> None:
        """Prepare to heal a joining replica at the boundary after ``step``."""

    def heal_obstacle(self) -> str:
        """Return why no replica can join the live state, so that all must restart. Empty if nothing prevents it."""
        return ""

    def before_restart_all(self) -> None:
        """Prepare for the exit of this process, after which all replicas restart together."""

    def on_step_skipped(self, error: Exception) -> None:
        """Handle a step that this process skipped because the quorum has a newer state."""


class StateTransfer:
    """Sends and receives collective results and training states during a reconciliation.

    Attributes:
        requested_timeout_s: The timeout that this process proposes for the next donor (see ``donor_timeout_s``).
    """

    def __init__(self, connector: EpochConnector, secret: Secret | None) -> None:
        self.secret = secret
        self.requested_timeout_s = 0.0
        self._direct = DirectLinks(connector.config.heal_addresses, secret)
        self._connector = connector
        self._membership = connector.membership
        self._threads = connector.threads
        self._min_timeout_s = connector.config.state_dict_timeout_s
        self._timeout_s = connector.config.state_dict_timeout_s
        self._other_donors: set[str] = set()
        """The incarnations of the other members that have the state in the current reconciliation."""

    def execute(
        self,
        connected: ConnectedEpoch,
        plan: ReconciliationPlan,
        progress: Sequence[MemberProgress],
        trackers: Sequence[UnitTracker],
        program: ReplicatedProgram,
        request: JoiningQuorum | None,
    ) -> object:
        """Perform this member's sends and receives in a reconciliation plan.

        Args:
            connected: The epoch being entered. Its participants are set from the plan.
            plan: The transfers, which all members have computed identically.
            progress: The progress of each member, by member index.
            trackers: This process's unit trackers, by group id.
            program: Provides the training state and the optional custom transport.
            request: This process's heal request, or None if it is not joining.

        Returns:
            The state or variables that this process received from the donor, or None.

        Raises:
            GroupBroken: A transfer was interrupted or failed.
        """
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
        """Receive and return the donor's state or variables.

        Args:
            connected: The epoch being entered.
            plan: Names the donor and the order of the receivers.
            custom_transport: If set, fetches the state after the donor's offer has arrived.
            request: This process's heal request, which provides the receive buffer.
        """
        assert plan.donor is not None
        control = connected.control
        deadline = self._connector.deadline
        is_complete = control.rank in plan.receivers
        self.requested_timeout_s = 2 * self._timeout_s

        # The program's deadline may abort the wait for the donor, but not a transfer to another joining replica.
        is_first = control.rank == (*plan.receivers, *plan.variable_receivers)[0]
        deadline.set_transferring(not is_first)
        received: object = transport.receive(
            control,
            plan.donor,
            self.secret,
            request.recv_buffer,
            # The earlier transfers may take any time. The donor aborts the group if one of them stalls.
            timeout_s=transport.START_TIMEOUT_S if is_first else math.inf,
            log_label=_log_label(connected, "from", plan.donor) if is_complete and custom_transport is None else "",
            on_begin=lambda: deadline.set_transferring(True),
            direct=self._direct,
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
        """Send each joining replica what it requested, starting with those that need the complete state.

        Args:
            connected: The epoch being entered.
            plan: Names the receivers.
            program: Provides the live state and the optional custom transport.
            request: The donor's own request if it is joining too. Its stored snapshot, if any, is sent instead of the
                live state.
        """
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
                    log_label = _log_label(connected, "to", receiver) if receiver in plan.receivers else ""
                    transport.send(control, receiver, state, self.secret, log_label=log_label, direct=self._direct)
                else:
                    program.custom_transport.send(connected, receiver, state)
                self.requested_timeout_s = 2 * elapsed_s
                del state  # free the memory before capturing the state for the next receiver

    @contextlib.contextmanager
    def leave_on_timeout(
        self, connected: ConnectedEpoch, call_name: str, extra_timeout_s: float = 0.0
    ) -> Iterator[TimeLimit]:
        """Evict this member if a call into the program hangs inside the block, and another member has the state.

        Args:
            connected: The epoch being entered.
            call_name: The name of the program's callback, for the eviction reason.
            extra_timeout_s: Additional time for a transfer. It applies only while no member has left the epoch.

        Yields:
            The time limit of the block.
        """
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

        self._threads.start(watchdog, "lmres-state-transfer")
        try:
            yield limit
        finally:
            returned.set()

    @contextlib.contextmanager
    def _evict_on_failure(self, connected: ConnectedEpoch, receiver: int) -> Iterator[None]:
        """Evict member ``receiver`` and raise GroupBroken if the send inside the block fails or times out."""
        try:
            yield
        except Exception as error:  # for example, the state contains an object that cannot be pickled
            if isinstance(error, GroupBroken) and not isinstance(error, transport.Stalled):
                raise  # a member died, and it need not be the receiver
            self._membership.remove(
                connected.epoch.members[receiver], f"failed to send it its recovery data: {error!r}"
            )
            raise GroupBroken(str(error)) from error


def _log_label(connected: ConnectedEpoch, preposition: str, peer: int) -> str:
    return f"the state {preposition} replica {connected.epoch.slots[peer]}"
