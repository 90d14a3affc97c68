"""This process among its replicas: it follows the committed epochs and carries each unit through a change of them.

The ``Connector`` prepares each new epoch. Members enter it when a step is over, or at once if a member was lost, and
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
from lmres.link.messages import Participation, ReplicasMet
from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.connector import (
    CONNECT_S,
    LAST_S,
    NOT_FIT,
    POLL_S,
    RENEW_S,
    Connector,
    Outdated,
)
from lmres.quorum.collectives.device import DeviceGroup
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken, reducing
from lmres.quorum.collectives.hand_over import HandOver, ReplicatedProgram
from lmres.quorum.collectives.nccl import NcclGroup
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.states import (
    Alone,
    Entering,
    Finishing,
    ReplicaRules,
    ReplicaState,
    Restoring,
    Skipping,
    Training,
)
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.units import Contributors, ProgramPresence, Units
from lmres.quorum.epoch import (
    MAX_GROUPS,
    HeldState,
    MemberProgress,
    StateLost,
    agree,
    is_divided,
    is_overtaken,
    leavers,
    newcomers,
)
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.membership import Membership
from lmres.system.auth import Secret
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

STAND_IN_S = 1.0
"""How long the program may take to enter a new epoch by itself, once the last one is over."""
SAY_AFTER_S = 5.0
SAY_EVERY_S = 60.0
_REFUSAL = "refusal"
_MAXIMUM = reducing(dist.ReduceOp.MAX)


class OwnRanks:
    """The ranks of this process's replica. ``group`` joins them, unless this process is the only one. ``meet_if_over``
    enters a newer epoch if a member has left the current one."""

    def __init__(self, group: GlooGroup | None, presence: ProgramPresence, meet_if_over: Callable[[], None]) -> None:
        self.group = group
        self.size = 1 if group is None else group.size
        self._presence = presence
        self._meet_if_over = meet_if_over

    def run(self, collective: str, *calls: tuple[object, ...], group: GlooGroup | None = None) -> None:
        """Run collectives of the ranks of this replica, or those in ``group``, one for each of ``calls``, which are the
        arguments. Another rank may come late because it needs a result from its partner in another replica, whose own
        ranks wait for a result from here. So meet the others meanwhile."""
        group = group or self.group
        assert group is not None
        works = [group.start(collective, *arguments) for arguments in calls]  # NCCL may connect: a thread stands in
        with self._presence:
            group.wait(works, meanwhile=self._meet_if_over)

    def max_of(self, *values: int, meets: bool = True) -> list[int]:
        """Return the maximum of each value over the ranks of this replica. All must call this.

        ``meets``: meet the other replicas meanwhile, as ``run`` does; a newcomer must not.
        """
        if self.group is None:
            return list(values)
        maxima = torch.tensor(values, dtype=torch.int64, device="cpu")
        if meets:
            self.run("allreduce", ([maxima], _MAXIMUM))
        else:
            self.group.wait([self.group.start("allreduce", [maxima], _MAXIMUM)])
        return list(maxima.tolist())

    def await_leaving(self, limit: TimeLimit) -> None:
        """Wait until all ranks are ready to leave, because the replica leaves as soon as one of them does."""
        if self.group is not None:
            with contextlib.suppress(GroupBroken):
                self.group.run("barrier", limit=limit)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Meeting:
    """How a meeting has ended for this process. ``has_joined``: it takes part, or has received the variables that it
    has asked for. ``source``: the member whose state it continues from. ``is_skipped``: a member was skipping."""

    has_joined: bool = False
    received: object = None
    source: MemberProgress | None = None
    is_skipped: bool = False


class Replicas:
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
        rules: ReplicaRules,
        *,
        local: GlooGroup | None = None,
        secret: Secret | None = None,
        heartbeat: Heartbeat | None = None,
    ) -> None:
        self.membership = membership
        self.rules = rules
        self._heartbeat = heartbeat
        self.rank = membership.rank
        self.state: ReplicaState = Alone()
        self.step = 0
        self.compares_every = 1
        self.can_give = False
        self.is_late = False
        self._is_meeting = False
        self._has_met_skipping = False
        self.units: list[Units] = []
        self.contributors = Contributors()
        self.presence = ProgramPresence()
        self.connector = Connector(self, membership, rules, open_store)
        self.threads = self.connector.threads
        self.hand_over = HandOver(self.connector, secret)
        self.ranks = OwnRanks(local, self.presence, self._meet_if_over)
        self._program = ReplicatedProgram()
        self._participation = Participation()
        self._barrier_store: RunStore | None = None
        self._lives_in_last_unit: tuple[str, ...] = ()

    def serve(self, program: ReplicatedProgram) -> None:
        """Ask this program for its state from now on, and report to it. Call it before ``enter``."""
        self._program = program

    def _become(self, state: ReplicaState) -> None:
        self.state = state
        self.membership.note_taking_part(not self.is_new)

    @property
    def is_new(self) -> bool:
        """Whether this process is a member without the training state."""
        return isinstance(self.state, Entering)

    @property
    def slot(self) -> int:
        return self.connector.slot

    @property
    def slots(self) -> tuple[int, ...]:
        """The slots of the replicas that take part now."""
        return self.connector.now.slots

    @property
    def epoch(self) -> int:
        """The number of the epoch whose groups the program uses."""
        return self.connector.now.epoch.number

    def is_missing(self, slot: int) -> bool:
        """Return whether the others train without a replica in this slot. For a newcomer no slot is missing yet."""
        return self.connector.now.takes_part and slot not in self.slots

    def compare_every(self, boundaries: int) -> None:
        """All members of the lane must set the same."""
        self.compares_every = boundaries

    # -- joining -------------------------------------------------------------------------------------------------------

    def enter(self, request: Entering, step: int = 0, *, may_begin_anew: bool = False) -> object:
        """Become a member, and meet the others as soon as there are enough.

        Args:
            step: The step of the state that it has.
            may_begin_anew: The end of an earlier training does not count if none of its members lives.

        Returns:
            What another member sends, None if this process has the newest state already.

        Raises:
            StateLost: No member has a state.
            TimeoutError: The program's deadline is over. Call ``come_back`` to wait on.
            SystemExit: The others have finished the training.
        """
        first_epoch = self.membership.join(may_begin_anew=may_begin_anew).number
        self._become(request)
        with self.presence:
            self.connector.start(first_epoch - 1)
            return self.come_back(step)

    def come_back(self, step: int) -> object:
        """Meet the others as ``enter`` does, after ``skip_step`` or a TimeoutError. ``step``: of the state here."""
        with self.presence:
            self.step = step
            self.can_give = True
            if isinstance(self.state, Skipping) and self.connector.seen <= self.connector.met.epoch.number:
                self.membership.renew(self.connector.seen)
            received = self.meet()
        self.contributors.expect(self.slots)
        return received

    def catch_up(self, request: Entering, step: int) -> object:
        """Meet the others once more as a newcomer that has the variables of ``step``. Return what they send. All ranks
        of this replica must call this."""
        with self.presence:
            self.step = step
            self._become(request)
            with self.threads.changed:
                last_epoch = self.connector.met.epoch.number
                self.connector.is_expected = True

            # Some ranks have passed an epoch that others have not seen.
            (last_epoch,) = self.ranks.max_of(last_epoch, meets=False)
            self.membership.renew(last_epoch)
            received = self.meet(last_epoch)
            self.connector.is_expected = False
            return received

    def take_part(self) -> None:
        """Use the groups of the others from now on, because the program has loaded their state."""
        if isinstance(self.state, Restoring):
            source = self.state.source
            self.connector.use_met()
            self.compares_every = source.compares_every
            for tracker in self.units:
                tracker.continue_after(source.finished[tracker.group])
            self._become(Training())

    def skip_step(self) -> None:
        """Let the others finish this step without this process, until ``come_back``. The program must not be in a
        collective now."""
        with self.threads.changed:
            if self.is_new:
                return
            self._become(Skipping(holds=HeldState.INITIAL))
        self.connector.step_aside()
        self.threads.start(lambda: self.membership.renew(self.connector.seen), "lmres-renew")

    # -- the end -------------------------------------------------------------------------------------------------------

    def begin_again(self, why: str) -> NoReturn:
        """End this process. All replicas must do that at the same collective. They come back when all slots are
        filled."""
        log.error("%s. All replicas restart from their newest state once all slots are filled", why)
        self._program.before_beginning_again()
        os._exit(NOT_FIT)

    def finish(self) -> None:
        """Wait until the other members have ended too, at most ``LAST_S``: they may need a result from here."""
        if self.threads.leaving.is_set():
            return

        limit = TimeLimit(LAST_S, turn_s=RENEW_S)
        with self.threads.changed:  # another thread may skip the step
            if not self.is_new:
                self._become(Finishing(limit))

        with self.presence, contextlib.suppress(TimeoutError):
            while True:
                try:
                    self.connector.met.control.run("barrier", limit=limit)
                    break
                except GroupBroken:  # a member has died, and others may repeat their last unit
                    if limit.is_over() or self.is_new:
                        break
                    self.meet()
        self.ranks.await_leaving(limit)

    def stop(self) -> None:
        """Wait until no thread is in C++ code: Python's exit aborts a process in which one returns from there. One may
        still connect to a member that has died."""
        self.threads.leave()
        self.connector.met.cut()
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

    def new_group(self) -> Units:
        """Count the units of one more process group. All replicas must create their groups in the same order."""
        if len(self.units) == MAX_GROUPS:
            raise ProgramError(
                f"quorum mode supports {MAX_GROUPS} process groups that span replicas, but the program creates more;"
                " reuse existing groups, or use mode: restart"
            )
        self.units.append(Units(self, len(self.units), self._program.call_site()))
        return self.units[-1]

    def renumber(self, units: Sequence[Units]) -> None:
        """Give the process groups the numbers that they have in this list."""
        self.units = list(units)
        for number, tracker in enumerate(units):
            tracker.renumber(number)

    def connected(self, units: Units) -> GlooGroup:
        """Return the group in which the collectives of ``units`` run now. Raises GroupBroken if the epoch has ended."""
        active_epoch = self.connector.now
        if units.group not in active_epoch.groups:
            group_factory: Callable[..., GlooGroup] = DeviceGroup
            if self.rules.nccl is not None and len(active_epoch.present) > 1:
                group_factory = functools.partial(NcclGroup, use=self.rules.nccl, in_thread=self.threads.start)
            group = self.connector.connect(active_epoch, f"group{units.group}", active_epoch.present, group_factory)

            with self.threads.changed:
                if self.connector.is_over(active_epoch):  # its groups have been cut, this one too late
                    group.cut()
                    raise GroupBroken("a replica left the quorum while the process group was connecting")
                active_epoch.groups[units.group] = group
        return active_epoch.groups[units.group]

    def barrier_store(self) -> RunStore:
        """Return the connection for monitored barriers. That of the epoch may be blocked by a thread that connects."""
        if self._barrier_store is None:
            self._barrier_store = self.connector.open_store("")
        return self._barrier_store

    def note_unit(self) -> None:
        """Note that a unit is finished. A newcomer would begin with an earlier one than the others from now on."""
        self.can_give = False
        self.contributors.note(self.slots)
        self._lives_in_last_unit = self.connector.now.lives

    @property
    def may_be_healing(self) -> bool:
        """Whether a replica has joined the training since the last unit, and so may still be loading its state."""
        return self.step > 0 and not set(self.connector.now.lives).issubset(self._lives_in_last_unit)

    # -- between two steps ---------------------------------------------------------------------------------------------

    def at_boundary(self, step: int) -> None:
        """Enter a new epoch if all do that now. Call it when ``step`` steps are over, before anything changes the
        state."""
        with self.threads.changed:
            self.step = step
            entered = self.connector.met
            newest = self.connector.newest

        agreement = newest.entry if newest is not entered else None
        is_due = False
        if agreement is not None:
            is_due = agreement.is_after(step)
            if agreement.forget_if_missed(step):  # else a newcomer would wait there for ever
                self.threads.start(lambda: self.membership.renew(newest.epoch.number), "lmres-renew")

        with self.presence:
            if self._is_meeting or self.connector.is_out:  # the first: the last call has raised TimeoutError
                self._meet_unless_skipping()
            self.can_give = is_due and self.connector.met is entered and not isinstance(self.state, Skipping)
            if self.can_give:
                has_joiners = len(newest.epoch.members) > len(self.slots)
                if has_joiners:
                    self._program.before_giving(step)
                self.meet()
            self._leave_if_asked(have_met=self.can_give)
            self.wait_for_enough(step)

    def wait_for_enough(self, step: int) -> None:
        """Wait between two steps while fewer than ``ReplicaRules.least`` replicas take part."""
        with self.presence:
            while self.rules.least > 1 and step % self.rules.enters_every == 0:
                connector = self.connector
                is_skipping = isinstance(self.state, Skipping)
                has_too_few = connector.now.takes_part and len(self.slots) < self.rules.least and not connector.is_last
                has_lost_replica = has_too_few and not self._has_met_skipping

                # One rank may know of a death before another.
                any_too_few, any_skipping, any_enough, any_lost_replica = self.ranks.max_of(
                    has_too_few, is_skipping, not has_too_few, has_lost_replica
                )
                # If only some ranks of a replica skip this step, its other ranks already wait for our gradients.
                is_awaited = any_enough and not any_lost_replica
                if any_skipping or not any_too_few or is_awaited:
                    break

                log.info("waiting for other replicas; training needs %d to continue", self.rules.least)
                self.can_give = True
                self._program.before_giving(step)
                self._meet_unless_skipping()
            self.contributors.expect(self.slots)

    def give_within_step(self) -> None:
        """Let newcomers start from the present state until a unit is finished, so that they can take part in a step
        for which too few replicas are left. The ranks of a larger replica could not agree on that."""
        self.can_give = self.ranks.size == 1

    def stop_giving(self) -> None:
        """Note that the training state is not that of the last boundary any more."""
        self.can_give = False

    def refuse(self, why: str) -> None:
        """Report to newcomers that this process can not give them its state. Call it in place of ``at_boundary``."""
        newest = self.connector.newest

        def publish() -> None:
            with contextlib.suppress(RuntimeError):  # the epoch is over; the next one gets its own report
                newest.store.set(_REFUSAL, newest.refusal)

        if not newest.refusal and newcomers(newest.epoch, self.connector.met.epoch):
            newest.refusal = f"replica {self.slot} cannot send its state to a joining replica, because {why}"
            log.warning("%s", newest.refusal)
            self.threads.start(publish, "lmres-refuse")

    def _leave_if_asked(self, *, have_met: bool) -> None:
        """Leave the training if this replica's agent has asked for that. The agent then stops this process.

        ``have_met``: all replicas have just met after the same step, so none needs a result from here. Otherwise they
        meet once more before."""
        entered = self.connector.met
        if self.connector.now is not entered or entered.control.rank not in leavers(entered.epoch, entered.present):
            return
        if not have_met:
            self.membership.renew(entered.epoch.number)
            return

        log.info("this replica is leaving the quorum between two steps, as requested by the agents")
        self.threads.leave()
        self.ranks.await_leaving(TimeLimit(CONNECT_S))
        self.membership.leave(has_finished=False)
        threading.Event().wait()

    # -- for the connector's threads -----------------------------------------------------------------------------------

    def training_step(self) -> int | None:
        """Return the number of steps, None if this process does not train now."""
        if self._is_meeting or self.is_new:
            return None
        return self.step

    def on_connected(self, met: ConnectedEpoch) -> None:
        """Handle a newly connected epoch. ``met``: the one that this process has entered last."""
        if self.ranks.size > 1 or self.is_new:
            self.threads.start(functools.partial(self._stand_in, met), "lmres-stand-in")

    def _stand_in(self, met: ConnectedEpoch) -> None:
        """Leave ``met`` for the program if it is over and the program does not come. It may wait in a group of torch's
        own for another rank of this replica, which needs a result from its partner in another replica, whose own ranks
        wait for a result from here.

        The program of a newcomer may move its loaders for minutes, so it stays away."""
        while self.connector.met is met:
            delay_s = POLL_S if self.is_new else STAND_IN_S
            if self.threads.leaving.wait(delay_s):
                return
            with self.presence.replaced() as has_taken_over:
                # The program may have entered a newer epoch meanwhile.
                if not has_taken_over or self.connector.met is not met:
                    continue
                if self.is_new:
                    if self.connector.pass_newest():  # the others enter that epoch without this newcomer
                        self._report_absence()
                elif isinstance(self.state, Training) and self.ranks.size > 1:
                    with contextlib.suppress(TimeoutError):  # the program has ended meanwhile, or waits no longer
                        if self.connector.now is met:
                            self._meet_if_over()

    def _report_absence(self) -> None:
        """Tell the other members to continue without this process in the epoch that it just entered."""
        if isinstance(self.state, Skipping):
            held_state = HeldState.SKIPPING
        else:
            held_state = HeldState.AWAY
        progress = replace(self._progress(), holds=held_state)
        with contextlib.suppress(GroupBroken):
            self.connector.met.control.gather(progress.as_row())

    # -- a meeting -----------------------------------------------------------------------------------------------------

    def meet(self, after: int = 0) -> object:
        """Enter the newest epoch, send the results that other members lack, and receive those that this process lacks.
        Return what another member sends to this newcomer. ``after``: an epoch that is too old."""
        self._is_meeting = True
        try:
            outcome = self._meet_until_joined(max(after, self.connector.met.epoch.number))
        except Outdated as error:
            self._is_meeting = False
            self.skip_step()
            self._program.has_skipped(Outdated(str(error)))  # its frames and its context would keep the old groups
            return None

        self._has_met_skipping = outcome.is_skipped
        # A loss brings all lanes here. After a skipped step, another lane may wait for this rank to agree on a step.
        if self.ranks.size == 1 or not outcome.is_skipped:
            self.connector.met.close_entry()
        if self.connector.met.takes_part:
            self._continue_from(outcome.source)
        self._is_meeting = False
        return outcome.received

    def meet_within_step(self) -> None:
        """Enter a newer epoch, because the last one is over. Newcomers that need the state of several ranks must wait:
        other ranks of this replica may be at another step."""
        self.can_give = self.can_give and self.ranks.size == 1
        self.meet()

    def _meet_if_over(self) -> None:
        if self.connector.is_over(self.connector.now):
            self.meet_within_step()

    def _meet_unless_skipping(self) -> None:
        if not isinstance(self.state, Skipping):  # a thread may have skipped the step for the program
            self.meet()

    def _meet_until_joined(self, after: int) -> _Meeting:
        """Meet in one epoch after the other, until a meeting succeeds on all ranks of this replica."""
        while True:
            self._enter_newer(after)
            if isinstance(self.state, Entering) and not self.state.is_in_loop:
                self._enter_with_all_ranks()
            after = self.connector.met.epoch.number

            try:
                outcome = self._meet_in(self.connector.met)
            except GroupBroken as error:
                log.debug("reconfiguration to membership epoch %d was interrupted; retrying: %s", after, error)
                outcome = _Meeting()
            else:
                # This newcomer must wait until all are at the same step. Its other ranks may still wait in this epoch.
                if not outcome.has_joined:
                    self.membership.renew(after)

            ranks_agree = True
            if self.is_new and self.ranks.group is not None:
                source_step = outcome.source.step if outcome.source is not None else -1
                rows = self.ranks.group.gather([after, outcome.has_joined, source_step])
                ranks_agree = all(row == rows[0] for row in rows)
                after = max(epoch_number for epoch_number, _, _ in rows)
            if outcome.has_joined and ranks_agree:
                return outcome

    def _enter_with_all_ranks(self) -> None:
        """Move on until all ranks of this new replica are in one epoch. A sender may need all of its own ranks to
        gather its state, and each of these waits for its partner here."""
        while True:
            epoch_number = self.connector.met.epoch.number
            newest, negated_oldest = self.ranks.max_of(epoch_number, -epoch_number, meets=False)
            oldest = -negated_oldest
            if newest == oldest:
                return
            if epoch_number < newest:
                self._enter_newer(newest - 1)

    def _enter_newer(self, after: int) -> None:
        warn = _Reminder(lambda: f"waiting for other replicas; training needs {self.connector.least} to continue")
        gloo.as_wait(self.connector.enter_newer, after, warn)

    def _meet_in(self, now: ConnectedEpoch) -> _Meeting:
        """Exchange the progress of all members, and do what follows from it. Raises GroupBroken."""
        state = self.state
        rank = now.control.rank
        warn = None
        if isinstance(state, Entering):
            if state.holds is not HeldState.ALIKE:
                warn = _Reminder(functools.partial(_why_no_state, now))
        elif len(now.epoch.members) > len(self.slots):
            self.threads.start(functools.partial(self._check_newcomers, now, self.step), "lmres-newcomers")

        rows = now.control.gather(self._progress().as_row(), warn)
        progress = [MemberProgress.of(row) for row in rows]
        self._check_members(now, progress)
        plan = agree(progress)

        source = None
        if plan.sender is not None and rank in (*plan.receivers, *plan.far):
            self._report(sender=now.epoch.slots[plan.sender])
            if rank in plan.receivers:
                source = progress[plan.sender]
        elif rank in plan.present and progress[rank].holds is HeldState.STORED:
            source = progress[rank]

        request = state if isinstance(state, Entering) else None
        received = self.hand_over.carry_out(now, plan, progress, self.units, self._program, request)
        return _Meeting(
            has_joined=now.takes_part or rank in plan.far,
            received=received,
            source=source,
            is_skipped=any(member.holds is HeldState.SKIPPING for member in progress),
        )

    def _progress(self) -> MemberProgress:
        state = self.state
        batches, missed = self._participation.counts(self.step)
        progress = MemberProgress(
            holds=HeldState.TRAINED,
            can_give=self.can_give,
            step=self.step,
            compares_every=self.compares_every,
            patience_ms=round(self.hand_over.patience_s * 1000),
            batches=batches,
            missed=missed,
            finished=tuple(tracker.finished for tracker in self.units),
        )
        if not isinstance(state, Entering):
            return progress
        return replace(progress, holds=state.holds, is_in_loop=state.is_in_loop, is_far=state.is_far)

    def _check_members(self, now: ConnectedEpoch, progress: Sequence[MemberProgress]) -> None:
        """Raise GroupBroken, StateLost or Outdated if these members must not train together."""
        local_progress = progress[now.control.rank]
        newest_step = max(member.step for member in progress)
        are_all_joining = all(member.holds < HeldState.TRAINED for member in progress)

        if now.epoch.is_last and are_all_joining and not isinstance(self.state, Skipping):
            self.connector.end_with_others()
            raise GroupBroken("a replica that seemed to have finished training was restarted")
        if is_divided(progress):
            if local_progress.is_in_loop:
                raise StateLost("the other replicas restarted the program, so this replica must restart too")
            raise GroupBroken("another replica must restart its program first")
        if is_overtaken(progress):
            if local_progress.holds is HeldState.TRAINED:
                raise Outdated(f"another replica joined with a newer state (step {newest_step})")
            raise GroupBroken("the training replicas have an older state than a joining replica")
        if are_all_joining and self.connector.awaits_stopped(newest_step):
            raise GroupBroken("a stopped replica may have a newer state")

    def _check_newcomers(self, now: ConnectedEpoch, step: int) -> None:
        """Ask for a new epoch if the training stands still after this meeting has begun. A process whose threads all
        hang still has its heartbeat, but it can not connect again, and is removed for that."""
        limit = TimeLimit(2 * CONNECT_S)
        while not self.threads.leaving.wait(limit.next_turn_s()):
            if self.connector.met is not now or self.step != step:
                return
            if limit.is_over():
                self.membership.renew(now.epoch.number)
                return

    def _continue_from(self, source: MemberProgress | None) -> None:
        """Take part in the epoch that was met, with the state of ``source``, or else with the one here."""
        entered = self.connector.met
        previous_state = self.state
        if source is not None:
            self.step = source.step
            self.is_late = source.holds is HeldState.TRAINED
            self._become(Restoring(source))
            must_load_first = isinstance(previous_state, Entering) and previous_state.is_in_loop
            if not must_load_first:
                self.take_part()
            step = source.step
            batches = source.batches
            missed = source.missed
        else:
            rejoined_slots = [slot for slot in entered.slots if slot not in self.slots]
            self.connector.use_met()
            if isinstance(previous_state, Entering):
                self._become(Training())
            else:
                for slot in rejoined_slots:
                    log.info("replica %d rejoined the quorum after step %d", slot, self.step)
            step = max(self.step, self._program.steps_made())
            batches, missed = self._participation.counts(step)

        absent = max(0, self.rules.size - len(entered.present))
        self._report(step=step, replicas=self.rules.size, absent=absent, batches=batches, missed=missed)
        self.connector.note_taking_part(self.step)

    def _report(self, **changes: int) -> None:
        participation = replace(self._participation, **changes)
        self._participation = participation
        session = agent_link.current()
        if session is not None:
            session.send(ReplicasMet(participation))


class _Reminder:
    """Logs a warning when it is still called after ``SAY_AFTER_S``, and again after each ``SAY_EVERY_S``."""

    def __init__(self, text: Callable[[], str]) -> None:
        self._text = text
        self._due_s = time.monotonic() + SAY_AFTER_S

    def __call__(self) -> None:
        if time.monotonic() > self._due_s:
            self._due_s = time.monotonic() + SAY_EVERY_S
            log.warning("%s", self._text())


def _why_no_state(now: ConnectedEpoch) -> str:
    refusal = None
    with contextlib.suppress(RuntimeError):  # the store is lost, which is reported elsewhere
        refusal = now.store.find(_REFUSAL)
    if refusal:
        reason = refusal.decode()
    else:
        reason = "they have not finished their current step"
    return f"this joining replica is waiting for the training state from the other replicas: {reason}"
