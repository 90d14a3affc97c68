"""This process among its replicas: it follows the committed epochs and carries each unit through a change of them.

The ``EpochConnector`` prepares each new epoch. Members enter it when a step is over, or at once if a member was lost, and
meet there. If the program waits elsewhere, a thread meets the others in its place.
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
    HeldState,
    MemberProgress,
    StateLost,
    has_mixed_phases,
    joiner_is_ahead,
    joining_members,
    leaving_members,
    plan_reconciliation,
)
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.membership import Membership
from lmres.system.auth import Secret
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

TAKEOVER_DELAY_S = 1.0
"""How long the program may take to enter a new epoch by itself, once the last one is over."""
WARN_AFTER_S = 5.0
WARN_INTERVAL_S = 60.0
_REFUSAL_KEY = "refusal"
_MAX_OPTIONS = allreduce_options(dist.ReduceOp.MAX)


class ReplicaRanks:
    """The ranks of this process's replica. ``group`` joins them, unless this process is the only one. ``meet_if_over``
    enters a newer epoch if a member has left the current one."""

    def __init__(
        self, group: GlooGroup | None, gate: CollectiveGate, reconfigure_if_broken: Callable[[], None]
    ) -> None:
        self.group = group
        self.size = 1 if group is None else group.size
        self._gate = gate
        self._reconfigure_if_broken = reconfigure_if_broken

    def run(self, collective: str, *calls: tuple[object, ...], group: GlooGroup | None = None) -> None:
        """Run collectives of the ranks of this replica, or those in ``group``, one for each of ``calls``, which are the
        arguments. Another rank may come late because it needs a result from its partner in another replica, whose own
        ranks wait for a result from here. So meet the others meanwhile."""
        group = group or self.group
        assert group is not None
        works = [group.start(collective, *arguments) for arguments in calls]  # NCCL may connect: a thread stands in
        with self._gate:
            group.wait(works, on_poll=self._reconfigure_if_broken)

    def allreduce_max(self, *values: int, allow_reconfigure: bool = True) -> list[int]:
        """Return the maximum of each value over the ranks of this replica. All must call this.

        ``meets``: meet the other replicas meanwhile, as ``run`` does; a newcomer must not.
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
        """Wait until all ranks are ready to leave, because the replica leaves as soon as one of them does."""
        if self.group is not None:
            with contextlib.suppress(GroupBroken):
                self.group.run("barrier", limit=limit)


@dataclass(frozen=True, slots=True, kw_only=True)
class _ReconciliationOutcome:
    """How a meeting has ended for this process. ``has_joined``: it takes part, or has received the variables that it
    has asked for. ``source``: the member whose state it continues from. ``any_skipping``: a member was skipping."""

    has_joined: bool = False
    received: object = None
    source: MemberProgress | None = None
    any_skipping: bool = False


class QuorumSession:
    """One rank's part in the training of all replicas. Its collectives join the ranks of its lane.

    Args:
        open_store: Returns a store for the groups of an epoch, in which all keys begin with the given prefix.
        local: The group of this replica's ranks, None if it has only one.
        heartbeat: That of this process, which ``close`` ends.

    Attributes:
        rank: The place of this process within its replica.
        step: The number of steps at the last boundary.
        can_give: The training state is still that of the boundary at which all enter the newest epoch, so newcomers
            can start from it.
        is_late: This process has got its state from one that trained already.
        compares_every: The interval of the search for corruption. A newcomer gets it with the state.
        units: Those of each process group of the program, by its number.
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
        self.compare_interval = 1
        self.can_donate = False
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
        self._barrier_store: RunStore | None = None
        self._last_unit_incarnations: tuple[str, ...] = ()

    def set_program(self, program: ReplicatedProgram) -> None:
        """Ask this program for its state from now on, and report to it. Call it before ``enter``."""
        self._program = program

    def _set_state(self, state: ReplicaState) -> None:
        self.state = state
        self.membership.set_participating(not self.is_joining)

    @property
    def is_joining(self) -> bool:
        """Whether this process is a member without the training state."""
        return isinstance(self.state, JoiningQuorum)

    @property
    def slot(self) -> int:
        return self.connector.slot

    @property
    def slots(self) -> tuple[int, ...]:
        """The slots of the replicas that take part now."""
        return self.connector.active.slots

    @property
    def epoch(self) -> int:
        """The number of the epoch whose groups the program uses."""
        return self.connector.active.epoch.number

    def is_missing(self, slot: int) -> bool:
        """Return whether the others train without a replica in this slot. For a newcomer no slot is missing yet."""
        return self.connector.active.is_participating and slot not in self.slots

    def set_compare_interval(self, boundaries: int) -> None:
        """All members of the lane must set the same."""
        self.compare_interval = boundaries

    # -- joining -------------------------------------------------------------------------------------------------------

    def join(self, request: JoiningQuorum, step: int = 0, *, allow_fresh_start: bool = False) -> object:
        """Become a member, and meet the others as soon as there are enough.

        Args:
            step: The step of the state that it has.
            may_begin_anew: The end of an earlier training does not count if none of its members lives.

        Returns:
            What another member sends, None if this process has the newest state already.

        Raises:
            StateLost: No member has a state.
            TimeoutError: The program's deadline is over. Call ``rejoin`` to wait on.
            SystemExit: The others have finished the training.
        """
        first_epoch = self.membership.join(allow_fresh_start=allow_fresh_start).number
        self._set_state(request)
        with self.gate:
            self.connector.start(first_epoch - 1)
            return self.rejoin(step)

    def rejoin(self, step: int) -> object:
        """Meet the others as ``enter`` does, after ``skip_step`` or a TimeoutError. ``step``: of the state here."""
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
        """Meet the others once more as a newcomer that has the variables of ``step``. Return what they send. All ranks
        of this replica must call this."""
        with self.gate:
            self.step = step
            self._set_state(request)
            with self.threads.condition:
                last_epoch = self.connector.entered.epoch.number
                self.connector.will_enter_next = True

            # Some ranks have passed an epoch that others have not seen.
            (last_epoch,) = self.ranks.allreduce_max(last_epoch, allow_reconfigure=False)
            self.membership.renew(last_epoch)
            received = self.reconfigure(last_epoch)
            self.connector.will_enter_next = False
            return received

    def start_participating(self) -> None:
        """Use the groups of the others from now on, because the program has loaded their state."""
        if isinstance(self.state, Restoring):
            source = self.state.source
            self.connector.activate_entered()
            self.compare_interval = source.compare_interval
            for tracker in self.trackers:
                tracker.advance_to(source.finished_units[tracker.group_id])
            self._set_state(Training())

    def skip_step(self) -> None:
        """Let the others finish this step without this process, until ``rejoin``. The program must not be in a
        collective now."""
        with self.threads.condition:
            if self.is_joining:
                return
            self._set_state(Skipping(held_state=HeldState.INITIAL))
        self.connector.switch_to_solo_epoch()
        self.threads.start(lambda: self.membership.renew(self.connector.last_committed), "lmres-renew")

    # -- the end -------------------------------------------------------------------------------------------------------

    def restart_all(self, reason: str) -> NoReturn:
        """End this process. All replicas must do that at the same collective. They come back when all slots are
        filled."""
        log.error("%s. All replicas restart from their newest state once all slots are filled", reason)
        self._program.before_restart_all()
        os._exit(RESTART_EXIT_CODE)

    def finish(self) -> None:
        """Wait until the other members have ended too, at most ``FINISH_TIMEOUT_S``: they may need a result from here."""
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
                except GroupBroken:  # a member has died, and others may repeat their last unit
                    if limit.is_expired() or self.is_joining:
                        break
                    self.reconfigure()
        self.ranks.exit_barrier(limit)

    def stop(self) -> None:
        """Wait until no thread is in C++ code: Python's exit aborts a process in which one returns from there. One may
        still connect to a member that has died."""
        self.threads.request_stop()
        self.connector.entered.abort()
        self.connector.stop()

    def close(self) -> None:
        """End the groups and the heartbeat, which otherwise last as long as this process. Call ``stop`` before."""
        self.connector.close()
        if self._barrier_store is not None:
            self._barrier_store.close()
        if self.ranks.group is not None:
            self.ranks.group.close()
        if self._heartbeat is not None:
            self._heartbeat.close()

    # -- groups of the program -----------------------------------------------------------------------------------------

    def new_tracker(self) -> UnitTracker:
        """Count the units of one more process group. All replicas must create their groups in the same order."""
        if len(self.trackers) == MAX_GROUPS:
            raise ProgramError(
                f"quorum mode supports {MAX_GROUPS} process groups that span replicas, but the program creates more;"
                " reuse existing groups, or use mode: restart"
            )
        self.trackers.append(UnitTracker(self, len(self.trackers), self._program.call_site()))
        return self.trackers[-1]

    def renumber_groups(self, trackers: Sequence[UnitTracker]) -> None:
        """Give the process groups the numbers that they have in this list."""
        self.trackers = list(trackers)
        for number, tracker in enumerate(trackers):
            tracker.renumber(number)

    def get_group(self, tracker: UnitTracker) -> GlooGroup:
        """Return the group in which the collectives of ``units`` run now. Raises GroupBroken if the epoch has ended."""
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
                if self.connector.is_broken(active_epoch):  # its groups have been cut, this one too late
                    group.abort()
                    raise GroupBroken("a replica left the quorum while the process group was connecting")
                active_epoch.groups[tracker.group_id] = group
        return active_epoch.groups[tracker.group_id]

    def barrier_store(self) -> RunStore:
        """Return the connection for monitored barriers. That of the epoch may be blocked by a thread that connects."""
        if self._barrier_store is None:
            self._barrier_store = self.connector.open_store("")
        return self._barrier_store

    def on_unit_finished(self) -> None:
        """Note that a unit is finished. A newcomer would begin with an earlier one than the others from now on."""
        self.can_donate = False
        self.contributors.record(self.slots)
        self._last_unit_incarnations = self.connector.active.incarnations

    @property
    def may_be_healing(self) -> bool:
        """Whether a replica has joined the training since the last unit, and so may still be loading its state."""
        return self.step > 0 and not set(self.connector.active.incarnations).issubset(self._last_unit_incarnations)

    # -- between two steps ---------------------------------------------------------------------------------------------

    def on_step_boundary(self, step: int) -> None:
        """Enter a new epoch if all do that now. Call it when ``step`` steps are over, before anything changes the
        state."""
        with self.threads.condition:
            self.step = step
            entered = self.connector.entered
            newest = self.connector.newest

        agreement = newest.agreement if newest is not entered else None
        is_due = False
        if agreement is not None:
            is_due = agreement.is_agreed_step(step)
            if agreement.discard_if_missed(step):  # else a newcomer would wait there for ever
                self.threads.start(lambda: self.membership.renew(newest.epoch.number), "lmres-renew")

        with self.gate:
            if self._is_reconfiguring or self.connector.is_evicted:  # the first: the last call has raised TimeoutError
                self._reconfigure_unless_skipping()
            self.can_donate = is_due and self.connector.entered is entered and not isinstance(self.state, Skipping)
            if self.can_donate:
                has_joiners = len(newest.epoch.members) > len(self.slots)
                if has_joiners:
                    self._program.before_donation(step)
                self.reconfigure()
            self._leave_if_requested(just_reconfigured=self.can_donate)
            self.wait_for_min_replicas(step)

    def wait_for_min_replicas(self, step: int) -> None:
        """Wait between two steps while fewer than ``QuorumConfig.min_replicas`` replicas take part."""
        with self.gate:
            while self.config.min_replicas > 1 and step % self.config.sync_every == 0:
                connector = self.connector
                is_skipping = isinstance(self.state, Skipping)
                has_too_few = (
                    connector.active.is_participating
                    and len(self.slots) < self.config.min_replicas
                    and not connector.is_last
                )
                has_lost_replica = has_too_few and not self._saw_skipping_member

                # One rank may know of a death before another.
                any_too_few, any_skipping, any_enough, any_lost_replica = self.ranks.allreduce_max(
                    has_too_few, is_skipping, not has_too_few, has_lost_replica
                )
                # If only some ranks of a replica skip this step, its other ranks already wait for our gradients.
                is_awaited = any_enough and not any_lost_replica
                if any_skipping or not any_too_few or is_awaited:
                    break

                log.info("waiting for other replicas; training needs %d to continue", self.config.min_replicas)
                self.can_donate = True
                self._program.before_donation(step)
                self._reconfigure_unless_skipping()
            self.contributors.expect(self.slots)

    def allow_mid_step_donation(self) -> None:
        """Let newcomers start from the present state until a unit is finished, so that they can take part in a step
        for which too few replicas are left. The ranks of a larger replica could not agree on that."""
        self.can_donate = self.ranks.size == 1

    def disallow_donation(self) -> None:
        """Note that the training state is not that of the last boundary any more."""
        self.can_donate = False

    def refuse_donation(self, reason: str) -> None:
        """Report to newcomers that this process can not give them its state. Call it in place of ``on_step_boundary``."""
        newest = self.connector.newest

        def publish() -> None:
            with contextlib.suppress(RuntimeError):  # the epoch is over; the next one gets its own report
                newest.store.set(_REFUSAL_KEY, newest.refusal)

        if not newest.refusal and joining_members(newest.epoch, self.connector.entered.epoch):
            newest.refusal = f"replica {self.slot} cannot send its state to a joining replica, because {reason}"
            log.warning("%s", newest.refusal)
            self.threads.start(publish, "lmres-refuse")

    def _leave_if_requested(self, *, just_reconfigured: bool) -> None:
        """Leave the training if this replica's agent has asked for that. The agent then stops this process.

        ``have_met``: all replicas have just met after the same step, so none needs a result from here. Otherwise they
        meet once more before."""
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

    # -- for the connector's threads -----------------------------------------------------------------------------------

    def training_step(self) -> int | None:
        """Return the number of steps, None if this process does not train now."""
        if self._is_reconfiguring or self.is_joining:
            return None
        return self.step

    def on_connected(self, entered: ConnectedEpoch) -> None:
        """Handle a newly connected epoch. ``met``: the one that this process has entered last."""
        if self.ranks.size > 1 or self.is_joining:
            self.threads.start(functools.partial(self._reconfigure_in_background, entered), "lmres-stand-in")

    def _reconfigure_in_background(self, entered: ConnectedEpoch) -> None:
        """Leave ``met`` for the program if it is over and the program does not come. It may wait in a group of torch's
        own for another rank of this replica, which needs a result from its partner in another replica, whose own ranks
        wait for a result from here.

        The program of a newcomer may move its loaders for minutes, so it stays away."""
        while self.connector.entered is entered:
            delay_s = POLL_INTERVAL_S if self.is_joining else TAKEOVER_DELAY_S
            if self.threads.stopping.wait(delay_s):
                return
            with self.gate.try_exclusive() as has_taken_over:
                # The program may have entered a newer epoch meanwhile.
                if not has_taken_over or self.connector.entered is not entered:
                    continue
                if self.is_joining:
                    if self.connector.skip_newest():  # the others enter that epoch without this newcomer
                        self._report_absence()
                elif isinstance(self.state, Training) and self.ranks.size > 1:
                    with contextlib.suppress(TimeoutError):  # the program has ended meanwhile, or waits no longer
                        if self.connector.active is entered:
                            self._reconfigure_if_broken()

    def _report_absence(self) -> None:
        """Tell the other members to continue without this process in the epoch that it just entered."""
        if isinstance(self.state, Skipping):
            held_state = HeldState.SKIPPING
        else:
            held_state = HeldState.SEEKING
        progress = replace(self._local_progress(), held_state=held_state)
        with contextlib.suppress(GroupBroken):
            self.connector.entered.control.allgather_rows(progress.to_row())

    # -- a meeting -----------------------------------------------------------------------------------------------------

    def reconfigure(self, after: int = 0) -> object:
        """Enter the newest epoch, send the results that other members lack, and receive those that this process lacks.
        Return what another member sends to this newcomer. ``after``: an epoch that is too old."""
        self._is_reconfiguring = True
        try:
            outcome = self._reconcile_until_joined(max(after, self.connector.entered.epoch.number))
        except Outdated as error:
            self._is_reconfiguring = False
            self.skip_step()
            self._program.on_step_skipped(Outdated(str(error)))  # its frames and its context would keep the old groups
            return None

        self._saw_skipping_member = outcome.any_skipping
        # A loss brings all lanes here. After a skipped step, another lane may wait for this rank to agree on a step.
        if self.ranks.size == 1 or not outcome.any_skipping:
            self.connector.entered.close_agreement()
        if self.connector.entered.is_participating:
            self._continue_from(outcome.source)
        self._is_reconfiguring = False
        return outcome.received

    def reconfigure_mid_step(self) -> None:
        """Enter a newer epoch, because the last one is over. Newcomers that need the state of several ranks must wait:
        other ranks of this replica may be at another step."""
        self.can_donate = self.can_donate and self.ranks.size == 1
        self.reconfigure()

    def _reconfigure_if_broken(self) -> None:
        if self.connector.is_broken(self.connector.active):
            self.reconfigure_mid_step()

    def _reconfigure_unless_skipping(self) -> None:
        if not isinstance(self.state, Skipping):  # a thread may have skipped the step for the program
            self.reconfigure()

    def _reconcile_until_joined(self, after: int) -> _ReconciliationOutcome:
        """Meet in one epoch after the other, until a meeting succeeds on all ranks of this replica."""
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
                # This newcomer must wait until all are at the same step. Its other ranks may still wait in this epoch.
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
        """Move on until all ranks of this new replica are in one epoch. A sender may need all of its own ranks to
        gather its state, and each of these waits for its partner here."""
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
        """Exchange the progress of all members, and do what follows from it. Raises GroupBroken."""
        state = self.state
        rank = connected.control.rank
        warn = None
        if isinstance(state, JoiningQuorum):
            if state.held_state is not HeldState.IDENTICAL:
                warn = _PeriodicWarning(functools.partial(_heal_wait_message, connected))
        elif len(connected.epoch.members) > len(self.slots):
            self.threads.start(functools.partial(self._renew_if_stalled, connected, self.step), "lmres-newcomers")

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
        )

    def _local_progress(self) -> MemberProgress:
        state = self.state
        batches, missed = self._participation.batch_counts_at(self.step)
        progress = MemberProgress(
            held_state=HeldState.TRAINED,
            can_donate=self.can_donate,
            step=self.step,
            compare_interval=self.compare_interval,
            donor_timeout_ms=round(self.state_transfer.requested_timeout_s * 1000),
            batches=batches,
            missed_batches=missed,
            finished_units=tuple(tracker.num_finished for tracker in self.trackers),
        )
        if not isinstance(state, JoiningQuorum):
            return progress
        return replace(
            progress, held_state=state.held_state, is_in_loop=state.is_in_loop, variables_only=state.variables_only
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
        if joiner_is_ahead(progress):
            if local_progress.held_state is HeldState.TRAINED:
                raise Outdated(f"another replica joined with a newer state (step {newest_step})")
            raise GroupBroken("the training replicas have an older state than a joining replica")
        if are_all_joining and self.connector.should_wait_for_stopped(newest_step):
            raise GroupBroken("a stopped replica may have a newer state")

    def _renew_if_stalled(self, connected: ConnectedEpoch, step: int) -> None:
        """Ask for a new epoch if the training stands still after this meeting has begun. A process whose threads all
        hang still has its heartbeat, but it can not connect again, and is removed for that."""
        limit = TimeLimit(2 * CONNECT_TIMEOUT_S)
        while not self.threads.stopping.wait(limit.next_tick_s()):
            if self.connector.entered is not connected or self.step != step:
                return
            if limit.is_expired():
                self.membership.renew(connected.epoch.number)
                return

    def _continue_from(self, source: MemberProgress | None) -> None:
        """Take part in the epoch that was met, with the state of ``source``, or else with the one here."""
        entered = self.connector.entered
        previous_state = self.state
        if source is not None:
            self.step = source.step
            self.was_healed = source.held_state is HeldState.TRAINED
            self._set_state(Restoring(source))
            must_load_first = isinstance(previous_state, JoiningQuorum) and previous_state.is_in_loop
            if not must_load_first:
                self.start_participating()
            step = source.step
            batches = source.batches
            missed = source.missed_batches
        else:
            rejoined_slots = [slot for slot in entered.slots if slot not in self.slots]
            self.connector.activate_entered()
            if isinstance(previous_state, JoiningQuorum):
                self._set_state(Training())
            else:
                for slot in rejoined_slots:
                    log.info("replica %d rejoined the quorum after step %d", slot, self.step)
            step = max(self.step, self._program.completed_steps())
            batches, missed = self._participation.batch_counts_at(step)

        absent = max(0, self.config.num_slots - len(entered.participants))
        self._report_participation(
            step=step, replicas=self.config.num_slots, absent=absent, batches=batches, missed=missed
        )
        self.connector.record_participation(self.step)

    def _report_participation(self, **changes: int) -> None:
        participation = replace(self._participation, **changes)
        self._participation = participation
        session = agent_link.current()
        if session is not None:
            session.send(ReplicasReconciled(participation))


class _PeriodicWarning:
    """Logs a warning when it is still called after ``WARN_AFTER_S``, and again after each ``WARN_INTERVAL_S``."""

    def __init__(self, get_message: Callable[[], str]) -> None:
        self._get_message = get_message
        self._due_s = time.monotonic() + WARN_AFTER_S

    def __call__(self) -> None:
        if time.monotonic() > self._due_s:
            self._due_s = time.monotonic() + WARN_INTERVAL_S
            log.warning("%s", self._get_message())


def _heal_wait_message(connected: ConnectedEpoch) -> str:
    refusal = None
    with contextlib.suppress(RuntimeError):  # the store is lost, which is reported elsewhere
        refusal = connected.store.find(_REFUSAL_KEY)
    if refusal:
        reason = refusal.decode()
    else:
        reason = "they have not finished their current step"
    return f"this joining replica is waiting for the training state from the other replicas: {reason}"
