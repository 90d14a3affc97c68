"""Watch for committed membership epochs, and connect their members in the background while training continues.

``QuorumSession`` decides when to enter an epoch. The ``EpochConnector`` prepares the epoch's connections, evicts
members that cannot connect, and handles the eviction of this process.
"""

import contextlib
import functools
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import NoReturn, Protocol

import torch.distributed as dist

from lmres.adapters.runtime import agent_link
from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.reconfigure import ConnectedEpoch, StepAgreement
from lmres.quorum.collectives.states import Finishing, JoiningQuorum, QuorumConfig, ReplicaState, Skipping
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.epoch import STOPPED_MEMBER_TIMEOUT_S, has_lost_member, joining_members
from lmres.quorum.membership.heartbeat import is_alive
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.protocol.records import Epoch, EpochMember
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

CONNECT_TIMEOUT_S = 30.0
GROUP_TIMEOUT_S = CONNECT_TIMEOUT_S
"""Timeout for connecting one of the program's process groups."""
POLL_INTERVAL_S = 0.02
RETRY_DELAY_S = 0.5
RENEW_AFTER_S = 1.0
"""How long a process waits for a newer epoch before it commits one itself."""
FINISH_TIMEOUT_S = 5.0
"""How long the members wait for each other at the end of the training."""
RESTART_EXIT_CODE = 75
"""Exit code of a process that must restart, because its state may differ from the quorum's."""
MAX_REJOIN_ATTEMPTS = 5
"""Maximum number of consecutive evictions after which a replica still tries to rejoin with its state."""
EVICTED_EXIT_DELAY_S = 1.5
"""Delay before an evicted rank exits, so that the agents blame the frozen rank and not a healthy rank's exit."""


class Outdated(RuntimeError):
    """The quorum continued without this replica, or another replica has a newer state."""


class LaneMember(Protocol):
    """The part of ``QuorumSession`` that the connector's threads use. See that class for the methods."""

    state: ReplicaState
    awaits_variables: bool

    def training_step(self) -> int | None: ...
    def on_connected(self, entered: ConnectedEpoch) -> None: ...


class ReplicaThreads:
    """The background threads of one quorum session.

    Attributes:
        condition: Guards the state that the threads share with the training thread, and is notified of changes.
        stopping: Set at shutdown. No thread starts afterwards.
        started: The threads that may still be running.
    """

    def __init__(self) -> None:
        self.condition = threading.Condition()
        self.stopping = threading.Event()
        self.started: list[threading.Thread] = []

    def start(self, target: Callable[[], None], name: str) -> None:
        """Run ``target`` in a thread that is joined at shutdown. Does nothing once ``stopping`` is set."""
        with self.condition:
            if not self.stopping.is_set():
                thread = threading.Thread(target=target, name=name, daemon=True)
                thread.start()
                running = [other for other in self.started if other.is_alive()]
                self.started = [*running, thread]

    def request_stop(self) -> None:
        with self.condition:
            self.stopping.set()


class WaitDeadline:
    """Enforces the program's timeout on waits for other replicas.

    Args:
        condition: Guards ``reason``, and is notified when the deadline expires.
        abort: Aborts the pending collectives.

    Attributes:
        reason: The message for the TimeoutError once the deadline has expired, otherwise empty.
    """

    def __init__(self, condition: threading.Condition, abort: Callable[[], None]) -> None:
        self._condition = condition
        self._abort = abort
        self.reason = ""
        self._is_transferring = False

    def set_transferring(self, is_transferring: bool) -> None:
        """Set whether a result or state is in transit. Transfers have their own timeouts, and are not aborted."""
        self._is_transferring = is_transferring

    @contextlib.contextmanager
    def within(self, timeout_s: float | None, waiting_for: str) -> Iterator[None]:
        """Make waits for other replicas inside the block raise TimeoutError after a deadline.

        Args:
            timeout_s: Seconds until the deadline, or None for no deadline.
            waiting_for: What the block waits for, as the error message names it.
        """
        if timeout_s is None:
            yield
            return

        def expire() -> None:
            with self._condition:
                if timer.finished.is_set():
                    return
                self.reason = f"timed out after {timeout_s:g} s of waiting for {waiting_for}"
                self._condition.notify_all()
            if not self._is_transferring:
                self._abort()

        timer = threading.Timer(timeout_s, expire)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            with self._condition:
                timer.cancel()
                self.reason = ""


class EpochConnector:
    """Moves the membership epochs of one process through four stages: committed, connected, entered and active.

    Initially ``newest``, ``entered`` and ``active`` are a solo epoch, whose only member is this process.

    Args:
        member: The session that owns this connector.
        membership: Reads and commits the membership epochs.
        config: The settings of the quorum.
        open_store: Opens a store connection in which all keys have the given prefix.

    Attributes:
        last_committed: The number of the newest committed epoch.
        is_training_finished: Whether a replica had finished training when that epoch was committed.
        is_evicted: Whether that epoch excludes this process, which keeps its state and will rejoin.
        newest: The newest connected epoch.
        entered: The epoch that this process entered last.
        active: The epoch whose process groups the program uses.
        will_enter_next: Whether the program of this joining replica is about to enter the next epoch, which must
            therefore not be skipped.
    """

    def __init__(
        self, member: LaneMember, membership: Membership, config: QuorumConfig, open_store: Callable[[str], RunStore]
    ) -> None:
        self._member = member
        self.membership = membership
        self.config = config
        self.open_store = open_store
        self.threads = ReplicaThreads()
        solo_epoch = _solo_epoch(membership.local_member)
        self.active = solo_epoch
        self.entered = solo_epoch
        self.newest = solo_epoch
        self.deadline = WaitDeadline(self.threads.condition, lambda: self.entered.abort())  # noqa: PLW0108
        self.last_committed = 0
        self._last_awaited = 0
        self._rejoins_left = 0
        self.is_training_finished = False
        self.is_evicted = False
        self.will_enter_next = False
        self._has_left = False
        """Whether this replica left the quorum because another of its ranks finished the program."""
        self._skipped_epochs: list[ConnectedEpoch] = []
        """Epochs in which this process did not participate. Their members need its connections to stay open."""
        self._stores: list[RunStore] = []
        self._stopped_replica_limit: TimeLimit | None = None

    @property
    def slot(self) -> int:
        return self.active.epoch.members[self.active.control.rank].slot

    @property
    def min_replicas(self) -> int:
        """The number of members that an epoch needs to be connected."""
        state = self._member.state
        if isinstance(state, JoiningQuorum) and state.min_replicas:
            return state.min_replicas
        return self.config.min_replicas

    def start(self, after: int) -> None:
        """Start the thread that watches for epochs newer than ``after``."""
        self.last_committed = after
        threading.Thread(target=self._watch_epochs, name="lmres-enter", daemon=True).start()

    def stop(self) -> None:
        """Stop the background threads, waiting for them slightly longer than the connection timeout at most."""
        self.threads.request_stop()
        gloo.abort_pending_connects(self.threads.started)
        for store in self._stores:
            store.close()

        limit = TimeLimit(CONNECT_TIMEOUT_S + FINISH_TIMEOUT_S)
        for thread in self.threads.started:
            while thread.is_alive() and not limit.is_expired():
                thread.join(limit.next_tick_s())

    def close(self) -> None:
        """Abort and free the process groups of all epochs. Call ``stop`` first."""
        for connected in (*self._skipped_epochs, self.active, self.entered, self.newest):
            connected.abort_and_wait()
            connected.free()

    # -- epoch transitions ---------------------------------------------------------------------------------------------

    def wait_for_agreement(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for the ranks to agree on the step after which they enter the newest epoch."""

        def is_settled() -> bool:
            newest = self.newest
            was_handled = self.last_committed <= max(self._last_awaited, self.entered.epoch.number)
            if was_handled or self.is_training_finished or self.is_evicted or self.deadline.reason:
                return True
            return (
                newest.epoch.number >= self.last_committed
                and newest.agreement is not None
                and newest.agreement.is_settled
            )

        with self.threads.condition:
            if not is_settled():
                gloo.call_as_peer_wait(self.threads.condition.wait_for, is_settled, timeout_s)
                self._last_awaited = self.last_committed

    def enter_newer(self, after: int, on_poll: Callable[[], None]) -> None:
        """Leave the entered epoch, wait until a newer one is connected, and enter it.

        Args:
            after: Only an epoch with a higher number is entered.
            on_poll: Called periodically while waiting.

        Raises:
            TimeoutError: The program's deadline expired, or the program has finished and need not wait any longer.
            Outdated: This process was evicted while it had the training state.
            SystemExit: The quorum finished training before this replica could join.
        """
        if self.entered.is_participating:
            self._leave(self.entered)
        else:
            self._skipped_epochs.append(self.entered)

        condition = self.threads.condition
        while True:
            if isinstance(self._member.state, Skipping) and self.is_evicted:
                self.membership.join()

            with condition:
                condition.wait_for(lambda: self.deadline.reason or self.newest.epoch.number > after, RENEW_AFTER_S)
                state = self._member.state
                if self.deadline.reason:
                    raise TimeoutError(self.deadline.reason)
                if self.is_evicted and not isinstance(state, JoiningQuorum):
                    raise Outdated("this replica was removed from the quorum, and the others continued without it")
                if self.newest.epoch.number > after:
                    self.entered = self.newest
                    return

            if gloo.on_wait is not None:
                gloo.on_wait()
            if isinstance(state, Finishing) and (self.is_training_finished or state.limit.is_expired()):
                raise TimeoutError("the other replicas have already finished")
            if self._has_left:
                self._exit_evicted()
            if self.is_training_finished and isinstance(state, JoiningQuorum) and not isinstance(state, Skipping):
                self.exit_if_finished()
            if self.last_committed <= after:
                self.membership.renew(after)
            on_poll()

    def wait_for_newer(self) -> None:
        """Wait until a newer epoch than the entered one is connected, or until this process is evicted."""
        condition = self.threads.condition
        while True:
            with condition:
                if condition.wait_for(lambda: self.newest is not self.entered or self.is_evicted, RENEW_AFTER_S):
                    return
            if gloo.on_wait is not None:
                gloo.on_wait()

    def skip_newest(self) -> bool:
        """Enter the newest epoch without participating. Return False instead if the program is about to enter it."""
        with self.threads.condition:
            if self.will_enter_next:
                return False
            self._skipped_epochs.append(self.entered)
            self.entered = self.newest
        self.entered.is_participating = False
        return True

    def activate_entered(self) -> None:
        """Switch the program to the process groups of the entered epoch, and release the skipped epochs."""
        self.active = self.entered
        while self._skipped_epochs:
            self._leave(self._skipped_epochs.pop())

    def switch_to_solo_epoch(self) -> None:
        """Leave the entered epoch, and switch the program to process groups that contain only this process."""
        self._leave(self.entered)
        self.entered.is_participating = False
        self.active = _solo_epoch(replace(self.membership.local_member, slot=self.slot))
        self._skipped_epochs.append(self.active)

    def record_participation(self, step: int) -> None:
        """Record that the participants of the entered epoch continue training from ``step``.

        This resets the rejoin attempts. The first participant also writes the state holders to the store.
        """
        self._rejoins_left = MAX_REJOIN_ATTEMPTS if self.config.can_rejoin else 0
        self._stopped_replica_limit = None
        if self.entered.control.rank == self.entered.participants[0]:
            heartbeats = [
                self.entered.epoch.members[i].heartbeat_address(self.membership.rank) for i in self.entered.participants
            ]
            self.threads.start(
                functools.partial(self.membership.record_state_holders, heartbeats, step), "lmres-holders"
            )

    def should_wait_for_stopped(self, step: int) -> bool:
        """Return whether to delay restarting from ``step``, because an evicted replica may return with a later step.

        If training restarted now, the program would overwrite its checkpoints with older ones.
        """
        if not self.config.can_rejoin or not self.membership.has_evicted_state_holder(step, self.entered.epoch):
            return False
        if self._stopped_replica_limit is None:
            self._stopped_replica_limit = TimeLimit(STOPPED_MEMBER_TIMEOUT_S, tick_s=CONNECT_TIMEOUT_S)
            log.warning(
                "a stopped replica may have a newer state, so this replica is waiting for it; resume the stopped"
                " process, or kill it to continue without it"
            )
        return not self._stopped_replica_limit.is_expired()

    def exit_if_finished(self) -> None:
        """Raise SystemExit if the training is still marked as finished after ``FINISH_TIMEOUT_S``.

        The wait is needed because a replica that failed with an exit code looks finished until its agent restarts it.
        """
        wait_for_restart = functools.partial(self.threads.condition.wait_for, lambda: not self.is_training_finished)
        with self.threads.condition:
            if TimeLimit(FINISH_TIMEOUT_S).wait(wait_for_restart):
                return
        log.warning("the other replicas have finished the training; exiting")
        self.threads.request_stop()
        raise SystemExit(0)

    # -- connecting ----------------------------------------------------------------------------------------------------

    def connect(
        self,
        connected: ConnectedEpoch,
        name: str,
        members: Sequence[int],
        group_factory: Callable[..., GlooGroup] = GlooGroup,
    ) -> GlooGroup:
        """Connect a new process group among members of an epoch.

        The group is created in a background thread, because creating it blocks if a member dies meanwhile.

        Args:
            connected: The epoch whose store is used for the rendezvous.
            name: The group's key prefix, which must be unique within the epoch.
            members: The indices of the group's members in the epoch, including this process.
            group_factory: Creates the group from a store, a rank, a size and a connection timeout.

        Raises:
            GroupBroken: A member left the quorum, or connecting failed.
        """
        rank = members.index(connected.control.rank)
        size = len(members)
        results: list[GlooGroup | Exception] = []

        def connect_group() -> None:
            try:
                result: GlooGroup | Exception = group_factory(
                    dist.PrefixStore(name, connected.store), rank, size, GROUP_TIMEOUT_S
                )
            except RuntimeError as error:
                result = GroupBroken(str(error))  # the original traceback would keep parts of the group alive
            with self.threads.condition:
                results.append(result)
                self.threads.condition.notify_all()

        def wait_for_group() -> None:  # a member connects only when its program first needs the group
            while not results and not self.is_broken(connected):
                with self.threads.condition:
                    self.threads.condition.wait_for(lambda: results, POLL_INTERVAL_S)
                if gloo.on_wait is not None:
                    gloo.on_wait()

        self.threads.start(connect_group, "lmres-connect")
        gloo.call_as_peer_wait(wait_for_group)

        if not results:
            raise GroupBroken("a replica left the quorum while the process group was connecting")
        (outcome,) = results
        if isinstance(outcome, Exception):
            raise GroupBroken(str(outcome))
        return outcome

    def is_broken(self, connected: ConnectedEpoch) -> bool:
        """Return whether a member has left this epoch."""
        return connected.control.is_broken or has_lost_member(connected.epoch, self.newest.epoch)

    def _leave(self, connected: ConnectedEpoch) -> None:
        """Abort the collectives of an epoch, and free its process groups in the background."""
        connected.abort_and_wait()
        self.threads.start(connected.free, "lmres-free")

    def _watch_epochs(self) -> None:
        """Connect each newly committed epoch that has enough members, and detect this replica's eviction."""
        while True:
            epoch = self.membership.wait_for_epoch(self.last_committed)
            is_last = epoch.is_training_finished
            with self.threads.condition:
                self.last_committed = epoch.number
                self.is_training_finished = is_last
                self.threads.condition.notify_all()
            if self.threads.stopping.is_set() or (is_last and isinstance(self._member.state, Finishing)):
                return

            is_member = epoch.index(self.membership.local_member.life) is not None
            if not is_member:
                self._has_left = self.slot in epoch.finished
                if self._has_left:  # this rank may still save its results, which needs no other replica
                    self.entered.abort()
                    return
                self._on_evicted()
                continue

            self.is_evicted = False
            if len(epoch.members) >= self.min_replicas or is_last:
                self.threads.start(functools.partial(self._connect_epoch, epoch), "lmres-prepare")

    def _on_evicted(self) -> None:
        """Abort the collectives so that this process can rejoin, or exit if it has no attempts left."""
        if not self.is_evicted:
            self._rejoins_left -= 1
        if self._rejoins_left < 0:
            self._exit_evicted()
        with self.threads.condition:
            self.is_evicted = True
            self.entered.abort()
            self.newest.abort()

    def _exit_evicted(self) -> NoReturn:
        log.error("replica %d is no longer in the quorum, which continues without it; exiting", self.slot)
        has_several_ranks = len(self.membership.local_member.pulses) > 1
        if has_several_ranks:
            time.sleep(EVICTED_EXIT_DELAY_S)
        os._exit(RESTART_EXIT_CODE)

    def _connect_epoch(self, epoch: Epoch) -> None:
        """Connect the control group of an epoch, and agree on the step after which to enter it.

        Runs in a background thread. If the epoch has lost a member, the collectives that wait for it are aborted.
        """
        index = epoch.index(self.membership.local_member.life)
        assert index is not None
        with self.threads.condition:
            if self.threads.stopping.is_set():
                return
            store = self.open_store(f"{epoch.number}/{self.membership.rank}/")
            agreement_store = self.open_store(f"{epoch.number}/entry/")
            self._stores = [other for other in self._stores if not other.is_closed] + [store, agreement_store]
        store.set_timeout(timedelta(seconds=CONNECT_TIMEOUT_S))
        # The other ranks of a replica may connect later.
        agreement_store.set_timeout(timedelta(seconds=2 * CONNECT_TIMEOUT_S))

        with TimeLimit(math.inf).running() as timer:
            try:
                control = GlooGroup(dist.PrefixStore("control", store), index, len(epoch.members), CONNECT_TIMEOUT_S)
            except RuntimeError as error:  # gloo's timeouts keep running while the job is suspended
                was_stopped = timer.suspended_s() > CONNECT_TIMEOUT_S / 10
                self._on_connect_failure(epoch, store, error, was_stopped=was_stopped)
                store.close()
                agreement_store.close()
                return
        # One member may wait to connect a process group of the program while another member is still computing.
        store.set_timeout(gloo.FOREVER)

        num_ranks = sum(len(member.pulses) for member in epoch.members)
        all_members = tuple(range(len(epoch.members)))
        with self.threads.condition:
            agreement = StepAgreement(
                agreement_store,
                num_ranks,
                self.threads.condition,
                self._member.training_step,
                self.config.sync_every,
                requests_variables=self._member.awaits_variables,
            )
            connected = ConnectedEpoch(epoch, store, control, all_members, agreement=agreement)
            if self.newest.epoch.number > epoch.number:
                self._leave(connected)
                return
            superseded = self.newest
            entered = self.entered
            self.newest = connected
            self.threads.condition.notify_all()

        if superseded is not entered:  # the program will never enter the superseded epoch
            self._leave(superseded)
        if has_lost_member(entered.epoch, epoch):
            entered.abort()
        self._member.on_connected(entered)

        try:
            agreement.agree()
        except RuntimeError as error:
            self._on_connect_failure(epoch, store, error)

    def _evict_unreachable(self, epoch: Epoch, store: RunStore) -> None:
        """Evict the members that do not respond, after an epoch failed to connect.

        If all members respond, one joining member is evicted, because the other members were connected before.

        If two replicas cannot reach each other, the first to commit the eviction stays. A replica that reaches few
        members takes longer to probe them, so it tends to be the one that is evicted.
        """
        if isinstance(self._member.state, JoiningQuorum) or self.newest.epoch.number > epoch.number:
            return

        unreachable = []
        try:
            for index, member in enumerate(epoch.members):
                has_published_address = store.check([f"control/0/{index}"])
                if not has_published_address or not is_alive(member.heartbeat_address(self.membership.rank)):
                    unreachable.append(member)
        except RuntimeError as error:  # no member is to blame if the store fails
            log.debug("failed to check which replicas reached membership epoch %d: %s", epoch.number, error)
            return
        if any(member.life == self.membership.local_member.life for member in unreachable):
            return

        if agent_link.outage_timeout_s():  # the heartbeats decide, and the connection is tried again
            return

        to_evict = unreachable or joining_members(epoch, self.entered.epoch)[:1]
        for member in to_evict:
            self.membership.remove(member, "the other replicas cannot connect to it")

    def _on_connect_failure(
        self, epoch: Epoch, store: RunStore, error: RuntimeError, *, was_stopped: bool = False
    ) -> None:
        """Evict unreachable members and request a new epoch, after connecting or the step agreement failed.

        Args:
            epoch: The epoch that could not be entered.
            store: The epoch's store, in which the members publish their addresses.
            error: The failure. No member is evicted if it is a network error of the store.
            was_stopped: Whether this process was suspended while connecting. If so, no member is evicted.
        """
        if self.threads.stopping.is_set():
            return
        if not (was_stopped or isinstance(error, dist.DistNetworkError)):  # in those cases no member is to blame
            self._evict_unreachable(epoch, store)
        time.sleep(RETRY_DELAY_S)
        if epoch.number == self.last_committed:
            log.warning("the replicas failed to connect (quorum %d): %s; retrying", epoch.number, error)
            self.membership.renew(epoch.number)


def _solo_epoch(member: EpochMember) -> ConnectedEpoch:
    """Create a local epoch with only ``member``, for use while this process does not participate in the quorum."""
    store = dist.HashStore()
    return ConnectedEpoch(
        Epoch(number=0, members=(member,)), store, GlooGroup(store, 0, 1), (0,), is_participating=False
    )
