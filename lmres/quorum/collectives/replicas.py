"""Track quorum membership for one process, and retry in-flight collectives after a reconfiguration.

``QuorumSession`` is the core of quorum mode, both for unchanged programs and for the ``Manager`` API. Its
``EpochConnector`` connects each new membership epoch in the background. The members enter the epoch at a step boundary,
or immediately if a member was lost, and reconcile their progress. If the program is blocked elsewhere, a background
thread reconfigures on its behalf.
"""

import contextlib
import functools
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NoReturn

import torch
import torch.distributed as dist

from lmres.adapters.runtime import agent_link
from lmres.errors import ProgramError
from lmres.link.messages import Participation, ReplicasReconciled
from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.connector import (
    CONNECT_TIMEOUT_S,
    FINISH_TIMEOUT_S,
    POLL_INTERVAL_S,
    RENEW_AFTER_S,
    RESTART_EXIT_CODE,
    EpochConnector,
    Outdated,
)
from lmres.quorum.collectives.device import DeviceGroup
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken, allreduce_options
from lmres.quorum.collectives.nccl import NcclGroup
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.state_transfer import ReplicatedProgram, StateTransfer
from lmres.quorum.collectives.states import (
    Finishing,
    JoiningQuorum,
    NotJoined,
    QuorumConfig,
    ReplicaState,
    Restoring,
    Skipping,
    Training,
)
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.units import CollectiveGate, Contributors, UnitTracker
from lmres.quorum.epoch import (
    MAX_GROUPS,
    NO_TIMELINE,
    HeldState,
    MemberProgress,
    StateLost,
    continued_timeline_id,
    has_mixed_phases,
    joiner_is_ahead,
    joining_members,
    leaving_members,
    must_restart_all,
    plan_reconciliation,
)
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.membership import Membership
from lmres.system.auth import Secret
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

TAKEOVER_DELAY_S = 1.0
"""How long the program has to leave a broken epoch before a background thread reconfigures on its behalf."""
WARN_AFTER_S = 5.0
WARN_INTERVAL_S = 60.0
_REFUSAL_KEY = "refusal"
_MAX_OPTIONS = allreduce_options(dist.ReduceOp.MAX)


class ReplicaRanks:
    """Runs collectives among the ranks of this process's replica group.

    Args:
        group: The process group of these ranks, or None if the replica has a single rank.
        gate: The session's gate, which ``run`` holds while it waits.
        reconfigure_if_broken: Enters a newer epoch if a member has left the active epoch.
    """

    def __init__(
        self, group: GlooGroup | None, gate: CollectiveGate, reconfigure_if_broken: Callable[[], None]
    ) -> None:
        self.group = group
        self.size = 1 if group is None else group.size
        self._gate = gate
        self._reconfigure_if_broken = reconfigure_if_broken

    def run(self, collective: str, *calls: tuple[object, ...], group: GlooGroup | None = None) -> None:
        """Run collectives within this replica, and keep serving reconfigurations while waiting for them.

        Blocking without reconfiguring could deadlock: a rank of this replica may be late because it needs a result from
        its lane peer in another replica, whose ranks in turn wait for a result from this process.

        Args:
            collective: The name of the collective, such as ``allreduce``.
            *calls: One tuple of arguments for each collective to start.
            group: A subgroup of this replica's ranks. Defaults to all its ranks.
        """
        group = group or self.group
        assert group is not None
        # Start outside the gate: NCCL may block to connect, and the background thread must be able to reconfigure.
        works = [group.start(collective, *arguments) for arguments in calls]
        with self._gate:
            group.wait(works, on_poll=self._reconfigure_if_broken)

    def allreduce_max(self, *values: int, allow_reconfigure: bool = True) -> list[int]:
        """Return the maximum of each value over the ranks of this replica. All its ranks must call this.

        Args:
            *values: This rank's values.
            allow_reconfigure: Whether to serve reconfigurations while waiting, as ``run`` does. A joining replica must
                pass False.
        """
        if self.group is None:
            return list(values)
        maxima = torch.tensor(values, dtype=torch.int64, device="cpu")
        if allow_reconfigure:
            self.run("allreduce", ([maxima], _MAX_OPTIONS))
        else:
            self.group.wait([self.group.start("allreduce", [maxima], _MAX_OPTIONS)])
        return list(maxima.tolist())

    def exit_barrier(self, limit: TimeLimit) -> None:
        """Wait until all ranks of this replica are ready to leave; the first rank to leave removes the replica."""
        if self.group is not None:
            with contextlib.suppress(GroupBroken):
                self.group.run("barrier", limit=limit)


@dataclass(frozen=True, slots=True, kw_only=True)
class _ReconciliationOutcome:
    """The result of one reconciliation for this process.

    Attributes:
        has_joined: Whether this process now participates, or has received the variables that it requested.
        received: The state or variables that the donor sent, if any.
        source: The progress of the member whose state this process must load, or None if it loads no state.
        any_skipping: Whether any member was skipping its step.
        timeline_id: The timeline in which the participants continue.
    """

    has_joined: bool = False
    received: object = None
    source: MemberProgress | None = None
    any_skipping: bool = False
    timeline_id: int = NO_TIMELINE


class QuorumSession:
    """One rank's participation in the quorum: joining, reconfiguring, healing and leaving.

    The session provides the process groups of the rank's lane, and replaces them whenever the membership changes. It
    also drives the state machine of ``states.py``.

    Args:
        membership: Reads and commits the membership epochs.
        open_store: Opens a store connection for process groups, in which all keys have the given prefix.
        config: The settings of the quorum.
        local_group: The process group of this replica's ranks, or None if the replica has a single rank.
        secret: The run's secret, which authenticates transferred states and results.
        heartbeat: This process's heartbeat, which ``close`` stops.

    Attributes:
        rank: The rank of this process within its replica.
        step: The number of completed steps at the last step boundary.
        timeline_id: The timeline in which this process trains. Each of its snapshots must store this id.
        can_donate: Whether the training state is unchanged since the step boundary at which all members enter the
            newest epoch, so that a joining replica can be healed from it.
        awaits_variables: Whether this joining process has requested the program's variables, and not received them yet.
        was_healed: Whether this process received its state from a member that was already training.
        compare_interval: The interval between corruption checks. A joining replica adopts its donor's value.
        trackers: The unit tracker of each process group of the program, indexed by group id.
    """

    def __init__(
        self,
        membership: Membership,
        open_store: Callable[[str], RunStore],
        config: QuorumConfig,
        *,
        local_group: GlooGroup | None = None,
        secret: Secret | None = None,
        heartbeat: Heartbeat | None = None,
    ) -> None:
        self.membership = membership
        self.config = config
        self._heartbeat = heartbeat
        self.rank = membership.rank
        self.state: ReplicaState = NotJoined()
        self.step = 0
        self.timeline_id = NO_TIMELINE
        self.compare_interval = 1
        self.can_donate = False
        self.awaits_variables = False
        self.was_healed = False
        self._is_reconfiguring = False
        self._saw_skipping_member = False
        self.trackers: list[UnitTracker] = []
        self.contributors = Contributors()
        self.gate = CollectiveGate()
        self.connector = EpochConnector(self, membership, config, open_store)
        self.threads = self.connector.threads
        self.state_transfer = StateTransfer(self.connector, secret)
        self.ranks = ReplicaRanks(local_group, self.gate, self._reconfigure_if_broken)
        self._program = ReplicatedProgram()
        self._participation = Participation()
        self._on_reconciled: Callable[[int, int, tuple[int, ...]], None] = lambda epoch, step, slots: None
        self._barrier_store: RunStore | None = None
        self._last_unit_incarnations: tuple[str, ...] = ()

    def set_program(self, program: ReplicatedProgram) -> None:
        """Set the program that provides the training state and receives callbacks. Call this before ``join``."""
        self._program = program

    def set_reconciled_callback(self, callback: Callable[[int, int, tuple[int, ...]], None]) -> None:
        """After each reconciliation, pass ``callback`` the epoch, the step to continue from, and the live slots."""
        self._on_reconciled = callback

    def _set_state(self, state: ReplicaState) -> None:
        self.state = state
        self.membership.set_participating(not self.is_joining)

    @property
    def is_joining(self) -> bool:
        """Whether this process is a member that does not participate yet, or that is skipping its step."""
        return isinstance(self.state, JoiningQuorum)

    @property
    def slot(self) -> int:
        return self.connector.slot

    @property
    def slots(self) -> tuple[int, ...]:
        """The slots of the currently participating replicas."""
        return self.connector.active.slots

    @property
    def epoch(self) -> int:
        """The number of the active membership epoch, whose process groups the program uses."""
        return self.connector.active.epoch.number

    @property
    def _is_between_syncs(self) -> bool:
        """Whether this process has taken local steps since the last synchronization."""
        return not self.is_joining and self.step % self.config.sync_every != 0

    def is_missing(self, slot: int) -> bool:
        """Return whether the quorum trains without a replica in ``slot``. Always False while this replica joins."""
        return self.connector.active.is_participating and slot not in self.slots

    def set_compare_interval(self, boundaries: int) -> None:
        """Set the interval between corruption checks. All members of the lane must set the same value."""
        self.compare_interval = boundaries

    # -- joining -------------------------------------------------------------------------------------------------------

    def join(self, request: JoiningQuorum, step: int = 0, *, allow_fresh_start: bool = False) -> object:
        """Join the quorum, and reconcile with the other members as soon as there are enough of them.

        Args:
            request: Which state this process holds, and what it requests from a donor.
            step: The step of the state that this process holds.
            allow_fresh_start: Whether to ignore that an earlier training has finished, if none of its members is alive.

        Returns:
            The state that the donor sent, or None if this process already has the newest state.

        Raises:
            StateLost: No member has a training state.
            TimeoutError: The program's deadline expired. Call ``rejoin`` to keep waiting.
            SystemExit: The other replicas have finished training.
        """
        first_epoch = self.membership.join(allow_fresh_start=allow_fresh_start).number
        self._set_state(request)
        self.awaits_variables = request.variables_only
        with self.gate:
            self.connector.start(first_epoch - 1)
            return self.rejoin(step)

    def rejoin(self, step: int) -> object:
        """Reconcile with the quorum as ``join`` does, after ``skip_step`` or a TimeoutError.

        Args:
            step: The step of the state that this process holds.
        """
        with self.gate:
            self.step = step
            self.can_donate = True
            if (
                isinstance(self.state, Skipping)
                and self.connector.last_committed <= self.connector.entered.epoch.number
            ):
                self.membership.renew(self.connector.last_committed)
            received = self.reconfigure()
        self.contributors.expect(self.slots)
        return received

    def catch_up(self, request: JoiningQuorum, step: int) -> object:
        """Request a newer state from the quorum while joining. All ranks of this replica must call this.

        Args:
            request: What this process requests from the donor.
            step: The step of the variables that this process already has.

        Returns:
            The state or variables that the donor sent.
        """
        with self.gate:
            self.step = step
            self._set_state(request)
            with self.threads.condition:
                self.awaits_variables = request.variables_only
                last_epoch = self.connector.newest.epoch.number  # its step was agreed without this request
                self.connector.will_enter_next = True

            # Some ranks of this replica may have skipped an epoch that its other ranks have not seen yet.
            (last_epoch,) = self.ranks.allreduce_max(last_epoch, allow_reconfigure=False)
            self.membership.renew(last_epoch)
            received = self.reconfigure(last_epoch)
            self.connector.will_enter_next = False
            return received

    def start_participating(self) -> None:
        """Switch to the quorum's process groups. Call this once the program has loaded the training state."""
        if isinstance(self.state, Restoring):
            source = self.state.source
            self.connector.activate_entered()
            self.compare_interval = source.compare_interval
            for tracker in self.trackers:
                tracker.advance_to(source.finished_units[tracker.group_id])
            self.contributors.expect(self.slots)
            self._set_state(Training())
            self._on_reconciled(self.epoch, source.step, self.slots)  # until now, the program could restart instead

    def skip_step(self) -> None:
        """Let the quorum finish the current step without this process, which stays out until ``rejoin``.

        The program must not be inside a collective.
        """
        with self.threads.condition:
            if self.is_joining:
                return
            self._set_state(Skipping(held_state=HeldState.INITIAL))
        self.connector.switch_to_solo_epoch()
        self.threads.start(lambda: self.membership.renew(self.connector.last_committed), "lmres-renew")

    # -- shutdown ------------------------------------------------------------------------------------------------------

    def restart_all(self, reason: str) -> NoReturn:
        """Exit this process as part of a restart of all replicas.

        All replicas must call this at the same collective. Training resumes once all slots are filled.
        """
        log.error("%s. All replicas restart from their newest state once none is missing", reason)
        self._program.before_restart_all()
        os._exit(RESTART_EXIT_CODE)

    def finish(self) -> None:
        """Wait up to ``FINISH_TIMEOUT_S`` for the other members to finish, since they may still need a result."""
        if self.threads.stopping.is_set():
            return

        limit = TimeLimit(FINISH_TIMEOUT_S, tick_s=RENEW_AFTER_S)
        with self.threads.condition:  # another thread may skip the step
            if not self.is_joining:
                self._set_state(Finishing(limit))

        with self.gate, contextlib.suppress(TimeoutError):
            while True:
                try:
                    self.connector.entered.control.run("barrier", limit=limit)
                    break
                except GroupBroken:  # a member died, so the survivors may have to retry their last unit
                    if limit.is_expired() or self.is_joining:
                        break
                    self.reconfigure()
        self.ranks.exit_barrier(limit)

    def stop(self) -> None:
        """Abort all collectives, and wait for the background threads to exit.

        The process aborts if a thread returns from C++ code during interpreter shutdown, and a thread may still be
        connecting to a dead member.
        """
        self.threads.request_stop()
        self.connector.entered.abort()
        self.connector.stop()

    def close(self) -> None:
        """Close the process groups and the heartbeat, which otherwise last until exit. Call ``stop`` first."""
        self.connector.close()
        if self._barrier_store is not None:
            self._barrier_store.close()
        if self.ranks.group is not None:
            self.ranks.group.close()
        if self._heartbeat is not None:
            self._heartbeat.close()

    # -- the program's process groups ----------------------------------------------------------------------------------

    def new_tracker(self) -> UnitTracker:
        """Create the unit tracker for a new process group. All replicas must create groups in the same order."""
        if len(self.trackers) == MAX_GROUPS:
            raise ProgramError(
                f"quorum mode supports {MAX_GROUPS} process groups that span replicas, but the program creates more;"
                " reuse existing groups, or use mode: restart"
            )
        self.trackers.append(UnitTracker(self, len(self.trackers), self._program.call_site()))
        return self.trackers[-1]

    def renumber_groups(self, trackers: Sequence[UnitTracker]) -> None:
        """Replace the unit trackers, and set each tracker's group id to its index in ``trackers``."""
        self.trackers = list(trackers)
        for number, tracker in enumerate(trackers):
            tracker.renumber(number)

    def get_group(self, tracker: UnitTracker) -> GlooGroup:
        """Return the backend group for a tracker's collectives in the active epoch, connecting it on first use.

        Raises:
            GroupBroken: The group could not be connected, for example because a member left.
        """
        active_epoch = self.connector.active
        if tracker.group_id not in active_epoch.groups:
            group_factory: Callable[..., GlooGroup] = DeviceGroup
            if self.config.nccl is not None and len(active_epoch.participants) > 1:
                group_factory = functools.partial(
                    NcclGroup, availability=self.config.nccl, start_thread=self.threads.start
                )
            group = self.connector.connect(
                active_epoch, f"group{tracker.group_id}", active_epoch.participants, group_factory
            )

            with self.threads.condition:
                if self.connector.is_broken(active_epoch):  # the abort of the epoch's groups missed this new group
                    group.abort()
                    raise GroupBroken("a replica left the quorum while the process group was connecting")
                active_epoch.groups[tracker.group_id] = group
        return active_epoch.groups[tracker.group_id]

    def barrier_store(self) -> RunStore:
        """Return the store connection for monitored barriers.

        They need a separate connection, because a thread that connects a group may block the epoch's connection.
        """
        if self._barrier_store is None:
            self._barrier_store = self.connector.open_store("")
        return self._barrier_store

    def on_unit_finished(self) -> None:
        """Record which replicas contributed to the collective unit that just finished.

        This also disallows donation, because a replica healed now would start at an earlier unit than the quorum.
        """
        self.can_donate = False
        self.contributors.record(self.slots)
        self._last_unit_incarnations = self.connector.active.incarnations

    @property
    def may_be_healing(self) -> bool:
        """Whether a replica has joined the training since the last unit, and so may still be loading its state."""
        return self.step > 0 and not set(self.connector.active.incarnations).issubset(self._last_unit_incarnations)

    # -- between two steps ---------------------------------------------------------------------------------------------

    def on_step_boundary(self, step: int) -> None:
        """Enter the newest epoch if the members agreed to do so after this step.

        This also leaves the quorum if the agent requested that, and waits while too few replicas participate. Call it
        after ``step`` completed steps, before anything changes the training state.
        """
        with self.threads.condition:
            self.step = step
            entered = self.connector.entered
            newest = self.connector.newest

        agreement = newest.agreement if newest is not entered else None
        is_due = False
        if agreement is not None:
            is_due = agreement.is_agreed_step(step)
            if agreement.discard_if_missed(step):  # without a new epoch, a joining replica would wait forever
                self.threads.start(lambda: self.membership.renew(newest.epoch.number), "lmres-renew")

        with self.gate:
            # ``_is_reconfiguring`` is still set if the last reconfiguration raised TimeoutError.
            if self._is_reconfiguring or self.connector.is_evicted:
                self._reconfigure_unless_skipping()
            self.can_donate = is_due and self.connector.entered is entered and not isinstance(self.state, Skipping)
            if self.can_donate:
                has_joiners = len(newest.epoch.members) > len(self.slots)
                if has_joiners and not self._is_between_syncs:
                    self._program.before_donation(step)
                self.reconfigure()
            self._leave_if_requested(just_reconfigured=self.can_donate and not self._is_between_syncs)
            self.wait_for_min_replicas(step)

    def wait_for_min_replicas(self, step: int) -> None:
        """Block at a step boundary while fewer than ``QuorumConfig.min_replicas`` replicas participate."""
        self._wait_for_replicas(step, self.config.min_replicas)

    def wait_for_all_replicas(self, step: int) -> None:
        """Block at a step boundary until no replica is missing. All participants must call this."""
        self._wait_for_replicas(step, self.config.num_slots, stays_in_epoch=True)

    def _wait_for_replicas(self, step: int, count: int, *, stays_in_epoch: bool = False) -> None:
        """Heal the replicas that join until ``count`` participate.

        Args:
            step: The step of this boundary.
            count: The number of replicas to wait for.
            stays_in_epoch: Whether to leave the epoch only for a newer one. A member outside any epoch requests new
                ones, which the agents count as failures to connect while there are ``min_replicas``.
        """
        with self.gate:
            while count > 1 and step % self.config.sync_every == 0:
                connector = self.connector
                is_skipping = isinstance(self.state, Skipping)
                has_too_few = (
                    connector.active.is_participating and len(self.slots) < count and not connector.is_training_finished
                )
                has_lost_replica = has_too_few and not self._saw_skipping_member

                # The ranks of this replica may notice a lost replica at different times, so they decide together.
                any_too_few, any_skipping, any_enough, any_lost_replica = self.ranks.allreduce_max(
                    has_too_few, is_skipping, not has_too_few, has_lost_replica
                )
                # If only some ranks of a replica skip this step, its other ranks already wait for our gradients.
                is_awaited = any_enough and not any_lost_replica
                if any_skipping or not any_too_few or is_awaited:
                    break

                if stays_in_epoch:
                    gloo.call_as_peer_wait(connector.wait_for_newer)
                else:
                    log.info("waiting for other replicas; training needs %d to continue", count)
                self.can_donate = True
                self._program.before_donation(step)
                self._reconfigure_unless_skipping()
            self.contributors.expect(self.slots)

    def allow_mid_step_donation(self) -> None:
        """Allow healing from the current state until the next collective unit finishes.

        A joining replica can then take part in a step for which too few replicas are left. This applies only to
        single-rank replicas, because several ranks could not agree on it in the middle of a step.
        """
        self.can_donate = self.ranks.size == 1

    def disallow_donation(self) -> None:
        """Stop offering the training state for healing, because it no longer matches the last step boundary."""
        self.can_donate = False

    def refuse_donation(self, reason: str) -> None:
        """Tell joining replicas why this process cannot heal them. Call this instead of ``on_step_boundary``."""
        newest = self.connector.newest

        def publish() -> None:
            with contextlib.suppress(RuntimeError):  # the epoch has ended; the next one gets a new refusal
                newest.store.set(_REFUSAL_KEY, newest.refusal)

        if not newest.refusal and joining_members(newest.epoch, self.connector.entered.epoch):
            newest.refusal = f"replica {self.slot} cannot send its state to a joining replica, because {reason}"
            log.warning("%s", newest.refusal)
            self.threads.start(publish, "lmres-refuse")

    def _leave_if_requested(self, *, just_reconfigured: bool) -> None:
        """Leave the quorum if this replica's agent requested that, and block until the agent stops this process.

        Args:
            just_reconfigured: Whether all replicas just reconciled at the same step, so that none needs a result from
                this process. If False, this call only requests another reconfiguration.
        """
        entered = self.connector.entered
        if self.connector.active is not entered or entered.control.rank not in leaving_members(
            entered.epoch, entered.participants
        ):
            return
        if not just_reconfigured:
            self.membership.renew(entered.epoch.number)
            return

        log.info("this replica is leaving the quorum between two steps, as requested by the agents")
        self.threads.request_stop()
        self.ranks.exit_barrier(TimeLimit(CONNECT_TIMEOUT_S))
        self.membership.leave(has_finished=False)
        threading.Event().wait()

    # -- called by the connector's threads -----------------------------------------------------------------------------

    def training_step(self) -> int | None:
        """Return the number of completed steps, or None while this process is joining or reconfiguring."""
        if self._is_reconfiguring or self.is_joining:
            return None
        return self.step

    def on_connected(self, entered: ConnectedEpoch) -> None:
        """Start the background reconfiguration thread, if needed, after a new epoch was connected.

        Args:
            entered: The epoch that this process entered last, which precedes the new one.
        """
        if self.ranks.size > 1 or self.is_joining:
            self.threads.start(functools.partial(self._reconfigure_in_background, entered), "lmres-stand-in")

    def _reconfigure_in_background(self, entered: ConnectedEpoch) -> None:
        """Move on from the epoch ``entered`` on behalf of a program that is busy or blocked elsewhere.

        A training process reconfigures if the epoch is broken. This prevents a deadlock: the program may wait in a
        native torch process group for another rank of this replica. That rank may need a result from its lane peer in
        another replica, whose ranks in turn wait for a result from this process.

        A joining process skips the new epoch instead, because its program may spend minutes advancing its data loaders.
        """
        while self.connector.entered is entered:
            delay_s = POLL_INTERVAL_S if self.is_joining else TAKEOVER_DELAY_S
            if self.threads.stopping.wait(delay_s):
                return
            with self.gate.try_exclusive() as has_taken_over:
                # The program may have entered a newer epoch meanwhile.
                if not has_taken_over or self.connector.entered is not entered:
                    continue
                if self.is_joining:
                    if self.connector.skip_newest():  # the quorum enters that epoch without this replica
                        self._report_absence(self.connector.entered)
                elif isinstance(self.state, Training) and self.ranks.size > 1:
                    with contextlib.suppress(TimeoutError):  # the program finished, or its deadline expired
                        if self.connector.active is entered:
                            self._reconfigure_if_broken()

    def _report_absence(self, skipped: ConnectedEpoch) -> None:
        """Tell the other members to continue without this process in the epoch that it just entered."""
        is_skipping = isinstance(self.state, Skipping)
        progress = replace(self._local_progress(), held_state=HeldState.SKIPPING if is_skipping else HeldState.SEEKING)

        def report() -> None:
            with contextlib.suppress(GroupBroken):
                skipped.control.allgather_rows(progress.to_row())

        if is_skipping:
            report()
        else:  # the members may enter the epoch only at their next synchronization, so do not hold the gate until then
            self.threads.start(report, "lmres-absent")

    # -- reconfiguration and reconciliation ----------------------------------------------------------------------------

    def reconfigure(self, after: int = 0) -> object:
        """Enter the newest membership epoch, and exchange missing results and states with its members.

        If the quorum has moved on without this process, the current step is skipped instead.

        Args:
            after: Only an epoch with a higher number is entered.

        Returns:
            The state or variables that a donor sent to this process, or None.
        """
        self._is_reconfiguring = True
        try:
            outcome = self._reconcile_until_joined(max(after, self.connector.entered.epoch.number))
        except Outdated as error:
            self._is_reconfiguring = False
            self.skip_step()
            # Pass a copy, because the traceback and context of the error would keep the old process groups alive.
            self._program.on_step_skipped(Outdated(str(error)))
            return None

        self.awaits_variables = False
        self._saw_skipping_member = outcome.any_skipping
        # After a replica is lost, all lanes reconfigure. After a skipped step, another lane may still need this rank's
        # answer in the step agreement, so the agreement stays open.
        if self.ranks.size == 1 or not outcome.any_skipping:
            self.connector.entered.close_agreement()
        if self.connector.entered.is_participating:
            self.timeline_id = outcome.timeline_id
            self._continue_from(outcome.source)
        self._is_reconfiguring = False
        return outcome.received

    def reconfigure_mid_step(self) -> None:
        """Enter a newer epoch in the middle of a step, because the active epoch is broken.

        A replica with several ranks does not donate its state here, because its ranks may be at different steps.
        """
        self.can_donate = self.can_donate and self.ranks.size == 1
        self.reconfigure()

    def _reconfigure_if_broken(self) -> None:
        if self.connector.is_broken(self.connector.active):
            self.reconfigure_mid_step()

    def _reconfigure_unless_skipping(self) -> None:
        if not isinstance(self.state, Skipping):  # a thread may have skipped the step for the program
            self.reconfigure()

    def _reconcile_until_joined(self, after: int) -> _ReconciliationOutcome:
        """Reconcile in successive epochs newer than ``after``, until this process has joined one.

        The ranks of a joining replica retry until all of them succeed in the same epoch and with the same step.
        """
        while True:
            self._enter_newer(after)
            if isinstance(self.state, JoiningQuorum) and not self.state.is_in_loop:
                self._enter_with_all_ranks()
            after = self.connector.entered.epoch.number

            try:
                outcome = self._reconcile(self.connector.entered)
            except GroupBroken as error:
                log.debug("reconfiguration to membership epoch %d was interrupted; retrying: %s", after, error)
                outcome = _ReconciliationOutcome()
            else:
                # This replica cannot be healed until all members are at the same step. Request a new epoch now, because
                # the replica's other ranks may still be waiting in this one.
                if not outcome.has_joined:
                    self.membership.renew(after)

            ranks_agree = True
            if self.is_joining and self.ranks.group is not None:
                source_step = outcome.source.step if outcome.source is not None else -1
                rows = self.ranks.group.allgather_rows([after, outcome.has_joined, source_step])
                ranks_agree = all(row == rows[0] for row in rows)
                after = max(epoch_number for epoch_number, _, _ in rows)
            if outcome.has_joined and ranks_agree:
                return outcome

    def _enter_with_all_ranks(self) -> None:
        """Enter newer epochs until all ranks of this joining replica are in the same epoch.

        A donor may need all its ranks to gather its state, and each of them waits for its lane peer in this replica.
        """
        while True:
            epoch_number = self.connector.entered.epoch.number
            newest, negated_oldest = self.ranks.allreduce_max(epoch_number, -epoch_number, allow_reconfigure=False)
            oldest = -negated_oldest
            if newest == oldest:
                return
            if epoch_number < newest:
                self._enter_newer(newest - 1)

    def _enter_newer(self, after: int) -> None:
        warn = _PeriodicWarning(
            lambda: f"waiting for other replicas; training needs {self.connector.min_replicas} to continue"
        )
        gloo.call_as_peer_wait(self.connector.enter_newer, after, warn)

    def _reconcile(self, connected: ConnectedEpoch) -> _ReconciliationOutcome:
        """Gather the progress of all members, and transfer missing results and states. Raises GroupBroken."""
        state = self.state
        rank = connected.control.rank
        warn = None
        if isinstance(state, JoiningQuorum):
            if state.held_state is not HeldState.IDENTICAL:
                warn = _PeriodicWarning(functools.partial(_heal_wait_message, connected, self.config.sync_every))
        elif len(connected.epoch.members) > len(self.slots):
            self.threads.start(functools.partial(self._renew_if_stalled, connected, self.step), "lmres-joining")

        rows = connected.control.allgather_rows(self._local_progress().to_row(), warn)
        progress = [MemberProgress.from_row(row) for row in rows]
        self._check_members(connected, progress)
        plan = plan_reconciliation(progress)

        source = None
        if plan.donor is not None and rank in (*plan.receivers, *plan.variable_receivers):
            self._report_participation(sender=connected.epoch.slots[plan.donor])
            if rank in plan.receivers:
                source = progress[plan.donor]
        elif rank in plan.participants and progress[rank].held_state is HeldState.STORED:
            source = progress[rank]

        request = state if isinstance(state, JoiningQuorum) else None
        received = self.state_transfer.execute(connected, plan, progress, self.trackers, self._program, request)
        return _ReconciliationOutcome(
            has_joined=connected.is_participating or rank in plan.variable_receivers,
            received=received,
            source=source,
            any_skipping=any(member.held_state is HeldState.SKIPPING for member in progress),
            timeline_id=continued_timeline_id(connected.epoch, progress),
        )

    def _local_progress(self) -> MemberProgress:
        """Build the progress that this process reports in a reconciliation."""
        state = self.state
        progress = MemberProgress(
            held_state=HeldState.TRAINED,
            can_donate=self.can_donate,
            step=self.step,
            timeline_id=self.timeline_id,
            is_between_syncs=self._is_between_syncs,
            bars_healing=bool(self._program.heal_obstacle()),
            compare_interval=self.compare_interval,
            donor_timeout_ms=round(self.state_transfer.requested_timeout_s * 1000),
            finished_units=tuple(tracker.num_finished for tracker in self.trackers),
        )
        if not isinstance(state, JoiningQuorum):
            return progress
        return replace(
            progress,
            held_state=state.held_state,
            timeline_id=state.timeline_id,
            is_in_loop=state.is_in_loop,
            variables_only=state.variables_only,
        )

    def _check_members(self, connected: ConnectedEpoch, progress: Sequence[MemberProgress]) -> None:
        """Raise GroupBroken, StateLost or Outdated if these members must not train together."""
        local_progress = progress[connected.control.rank]
        newest_step = max(member.step for member in progress)
        are_all_joining = all(member.held_state < HeldState.TRAINED for member in progress)

        if connected.epoch.is_training_finished and are_all_joining and not isinstance(self.state, Skipping):
            self.connector.exit_if_finished()
            raise GroupBroken("a replica that seemed to have finished training was restarted")
        if has_mixed_phases(progress):
            if local_progress.is_in_loop:
                raise StateLost("the other replicas restarted the program, so this replica must restart too")
            raise GroupBroken("another replica must restart its program first")
        if must_restart_all(progress):
            connected.control.run("barrier")  # exit together, so that no restarted replica is healed by a late one
            self.restart_all(self._program.heal_obstacle() or "a joining replica cannot get its own samples")
        if joiner_is_ahead(progress):
            if local_progress.held_state is HeldState.TRAINED:
                raise Outdated(f"another replica joined with a newer state (step {newest_step})")
            raise GroupBroken("the training replicas have an older state than a joining replica")
        if are_all_joining and self.connector.should_wait_for_stopped(newest_step):
            raise GroupBroken("a stopped replica may have a newer state")

    def _renew_if_stalled(self, connected: ConnectedEpoch, step: int) -> None:
        """Request a new epoch if training stays at ``step`` for too long after a replica joined in ``connected``.

        A process whose threads all hang still sends heartbeats. It cannot connect to the new epoch, so it gets evicted.
        """
        limit = TimeLimit(2 * CONNECT_TIMEOUT_S)
        while not self.threads.stopping.wait(limit.next_tick_s()):
            if self.connector.entered is not connected or self.step != step:
                return
            if limit.is_expired():
                self.membership.renew(connected.epoch.number)
                return

    def _continue_from(self, source: MemberProgress | None) -> None:
        """Resume training in the entered epoch, from the state of ``source``, or from the live state if None."""
        entered = self.connector.entered
        previous_state = self.state
        if source is not None:
            self.step = source.step
            self.was_healed = source.held_state is HeldState.TRAINED
            self._set_state(Restoring(source))
            must_load_first = isinstance(previous_state, JoiningQuorum) and previous_state.is_in_loop
            if not must_load_first:
                self.start_participating()
        else:
            rejoined_slots = [slot for slot in entered.slots if slot not in self.slots]
            self.connector.activate_entered()
            if isinstance(previous_state, JoiningQuorum):
                self._set_state(Training())
            else:
                for slot in rejoined_slots:
                    log.info("replica %d rejoined the quorum after step %d", slot, self.step)
            step = max(self.step, self._program.completed_steps())
            if self.config.uses_local_steps:  # a lost replica takes its steps since the last averaging with it
                last_boundary = max(self.step, step - 1)
                step = last_boundary - last_boundary % self.config.sync_every
            self._on_reconciled(entered.epoch.number, step, entered.slots)

        self._report_participation()
        self.connector.record_participation(self.step)

    def _report_participation(self, **changes: int) -> None:
        """Update the given fields of the ``Participation`` record, and send it to the agent if there is one."""
        participation = replace(self._participation, **changes)
        self._participation = participation
        session = agent_link.current()
        if session is not None:
            session.send(ReplicasReconciled(participation))


class _PeriodicWarning:
    """A poll callback that warns about a long wait: after ``WARN_AFTER_S``, then every ``WARN_INTERVAL_S``."""

    def __init__(self, get_message: Callable[[], str]) -> None:
        self._get_message = get_message
        self._due_s = time.monotonic() + WARN_AFTER_S

    def __call__(self) -> None:
        if time.monotonic() > self._due_s:
            self._due_s = time.monotonic() + WARN_INTERVAL_S
            log.warning("%s", self._get_message())


def _heal_wait_message(connected: ConnectedEpoch, sync_every: int) -> str:
    refusal = None
    with contextlib.suppress(RuntimeError):  # the store is lost, which is reported elsewhere
        refusal = connected.store.find(_REFUSAL_KEY)
    step = None if connected.agreement is None else connected.agreement.agreed_step
    if refusal:
        reason = refusal.decode()
    elif step is None:
        reason = "they have not finished their current step"
    elif sync_every > 1 and step % sync_every == 0:
        reason = f"it can join only when they average their parameters, which they do after step {step}"
    else:
        reason = f"they have not finished step {step}"
    return f"this joining replica is waiting for the training state from the other replicas: {reason}"
