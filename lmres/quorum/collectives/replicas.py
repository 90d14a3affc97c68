"""This process among its replicas: it follows the committed epochs and carries each unit through a change of them.

The ``connector`` prepares each new epoch. Members enter it when a step is over, or at once if a member was
lost. Then they meet: they compare how many units they have finished, hand on what some of them lack, and do the rest
again. If the program waits elsewhere, a thread does that in its place. Newcomers get their state in a reconfiguration.
Until then a process is the only member of an epoch of its own, in which its program runs as usual.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NoReturn

import torch

from lmres.adapters.variables.scopes import is_program, module_of
from lmres.errors import ProgramError
from lmres.link.messages import Participation
from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.connector import CONNECT_S, NOT_FIT, POLL_S, Connector
from lmres.quorum.collectives.device_group import DeviceGroup
from lmres.quorum.collectives.first_results import FirstResults
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.hand_over import HandOver
from lmres.quorum.collectives.nccl import NcclGroup, NcclUse
from lmres.quorum.collectives.own_ranks import OwnRanks
from lmres.quorum.collectives.reconfigure import MAX_GROUPS, ConnectedEpoch, ReconfigurationResult, exchange
from lmres.quorum.collectives.threads import ReplicaThreads
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.units import Contributors, ProgramPresence, Units
from lmres.quorum.epoch import (
    Agreement,
    HeldState,
    MemberProgress,
    PreCopy,
    StateLost,
    agree,
    has_lost,
    is_divided,
    is_overtaken,
    leavers,
    newcomers,
)
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.protocol.records import Epoch, EpochMember
from lmres.system.auth import Secret
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

RENEW_S = 1.0
LAST_S = 5.0
STAND_IN_S = 1.0
"""How long the program may take to enter a new epoch by itself, once the last one is over."""
SAY_AFTER_S, SAY_EVERY_S = 5.0, 60.0
_REFUSAL = "refusal"


class Outdated(RuntimeError):
    """The others have gone on without this replica, or another one has a newer state."""


class Replicas:
    """``me``: this replica. ``rank``: the place of this process within it. ``local``: a group of its processes, None if
    it has only one. ``size``: the number of slots.

    Collectives join only ranks with the same place in their replicas.

    ``open_store`` returns a store for the groups of an epoch, in which all keys begin with a prefix. ``secret``: that
    of the run. ``heartbeat``: that of this process, which ``close`` ends.
    """

    def __init__(
        self,
        me: EpochMember,
        size: int,
        epochs: Membership,
        open_store: Callable[[str], RunStore],
        *,
        rank: int = 0,
        local: GlooGroup | None = None,
        secret: Secret | None = None,
        heartbeat: Heartbeat | None = None,
    ) -> None:
        self.me, self.size, self.rank, self.local = me, size, rank, local
        self.least = 1
        """The number of members without which training waits."""
        self.enters_every = 1
        """Newcomers enter only after so many steps."""
        self.compares_every = 1
        """The interval of the search for corruption. A newcomer gets it with the state."""
        self.before_giving: Callable[[int], None] = lambda step: None
        """Called between two steps, before the members meet a replica that does not take part yet."""
        self.nccl: NcclUse | None = None
        """Set if the tensors of GPUs are reduced with NCCL."""
        self.units: list[Units] = []
        self.contributors = Contributors()
        self.step = 0
        self.is_in_loop = False
        """See ``MemberProgress``. If it is set, this process takes part only after ``take_part``."""
        self.is_far = False
        """See ``MemberProgress``."""
        self.expected_after: int | None = None
        """Set while the members of any newer epoch than this one wait for this newcomer (see ``announce``)."""
        self.on_reconfiguration: Callable[[int], None] = lambda epoch: None
        """Called with the number of an epoch before this process waits for its members."""
        self.on_begin_again: Callable[[], None] = lambda: None
        """Called before all replicas begin again."""
        self.on_outdated: Callable[[Outdated], None] = lambda error: None
        """Called when this process has given up its step, as after ``skip_step``."""
        self.participation = Participation()
        self.on_participation: Callable[[Participation], None] = lambda participation: None
        self.steps_made: Callable[[], int] = lambda: 0
        """Returns the number of optimizer steps, if known. It is ahead of ``step`` until the next boundary."""
        self.trains_alone = False
        """Whether gradients are not averaged. Then newcomers enter only when the parameters are."""
        self.uneven = ""
        """Set if a newcomer must have as many batches as the others: what to say if it has not."""
        self.can_give = False
        """Whether the state is still that of the step after which all enter the epoch: newcomers can start from it."""
        self.first_results: FirstResults | None = None
        """Set during the program's set-up."""
        self.holds = HeldState.TRAINED
        self.presence = ProgramPresence()
        self.threads = ReplicaThreads()
        self.connector = Connector(self, me, rank, epochs=epochs, open_store=open_store, threads=self.threads)
        self.hand_over = HandOver(self.connector, epochs, self.threads, secret)
        self.ranks = OwnRanks(local, self.presence, self._meet_if_over)
        self._epochs, self._heartbeat = epochs, heartbeat
        self._finishing: TimeLimit | None = None
        self._watched: list[ConnectedEpoch] = []
        """Epochs in which this process was not present."""
        self._place: MemberProgress | None = None
        self._is_reconfiguring = self._skips = False

    @property
    def slot(self) -> int:
        """The slot of this replica."""
        return self.connector.slot

    @property
    def slots(self) -> tuple[int, ...]:
        """The slots of the replicas that take part now."""
        return tuple(self.connector.now.epoch.slots[i] for i in self.connector.now.present)

    @property
    def is_late(self) -> bool:
        """Whether this process has got its state from one that trained already."""
        return self._place is not None and self._place.holds is HeldState.TRAINED

    @property
    def epoch(self) -> int:
        return self.connector.now.epoch.number

    @property
    def current(self) -> ConnectedEpoch:
        """The epoch whose groups the program uses."""
        return self.connector.now

    def has_ended(self, now: ConnectedEpoch) -> bool:
        """Return whether this process has left an epoch that was current, or a member has."""
        return (
            self.connector.now is not now
            or has_lost(now.epoch, self.connector.newest.epoch)
            or self.threads.leaving.is_set()
        )

    def connect_beside(self, now: ConnectedEpoch, name: str) -> GlooGroup:
        """Return a new group of the members that take part, which the caller must end. Raises GroupBroken."""
        return self.connector.connect(now, name, GlooGroup, now.present.index(now.control.rank), len(now.present))

    def is_missing(self, slot: int) -> bool:
        """Return whether the others train without a replica in this slot. A newcomer has none of them yet."""
        return self.connector.now.takes_part and slot not in self.slots

    def begin_again(self, why: str) -> NoReturn:
        """End this process. All replicas must do that at the same collective. They come back when all slots are
        filled."""
        log.error("%s. All replicas begin again from their newest state, once all slots are filled", why)
        self.on_begin_again()
        os._exit(NOT_FIT)

    # -- the start and the end -----------------------------------------------------------------------------------------

    def enter(self, joined_in: int, holds: HeldState, *, least: int) -> Any:
        """Take part in the training as soon as there are ``least`` members. ``joined_in``: the first epoch with this
        replica. Return what another member hands on, None if this process has the state already."""
        self.holds, self.least = holds, least
        self._epochs.is_new = True
        with self.presence:
            self.connector.start(joined_in - 1)
            return self.come_back()

    def skip_step(self) -> None:
        """Let the others finish this step without this process, whose collectives join no replicas until ``come_back``.
        The program must not be in one now."""
        if self._skips or self.holds is not HeldState.TRAINED:
            return
        met = self.connector.met
        self._skips, self.holds, self._epochs.is_new = True, HeldState.INITIAL, True
        self.connector.leave(met)
        met.takes_part = False
        self.connector.go_aside()
        self.threads.start(lambda: self._epochs.renew(self.connector.seen), "lmres-renew")

    def come_back(self) -> Any:
        """Do as ``enter`` does, after ``skip_step`` or a TimeoutError. ``step`` must be that of the state here."""
        with self.presence:
            self.can_give, aside = True, self.connector.now
            if self._skips and self.connector.seen <= self.connector.met.epoch.number:
                self._epochs.renew(self.connector.seen)
            received = self.meet()
            if self._skips:
                self._skips = False
                self._leave_watched(aside)
        self.contributors.slots = self.slots
        return received

    def catch_up(self, step: int, *, is_far: bool) -> Any:
        """Ask the others for what has happened since the last time. This process has followed ``step`` steps."""
        with self.presence:
            self.step, self.is_in_loop, self.is_far = step, True, is_far
            after = self.expected_after if self.expected_after is not None else self.announce()
            received = self.meet(after)
            self.expected_after = None
            return received

    def announce(self) -> int:
        """Ask for a new epoch, and return the number of the last one. The members will wait for this newcomer there, so
        it must call ``catch_up`` soon. All ranks of this replica must call this."""
        with self.threads.changed:
            after = self.expected_after = self.connector.met.epoch.number
        # Some ranks may have stayed away from an epoch that others have not seen.
        after = self.expected_after = self.ranks.max_of(after, meets=False)[0]
        self._epochs.renew(after)
        return after

    def note_lost_state(self) -> None:
        """Note that this process can not continue from its stored state any more."""
        self.holds = HeldState.NOTHING

    def take_part(self) -> None:
        """Use the groups of the others from now on. This process has their state."""
        assert self._place is not None
        self.connector.now, self.is_in_loop, self.compares_every = self.connector.met, False, self._place.compares_every
        self._leave_watched()
        for units in self.units:
            units.begun = units.finished = self._place.finished[units.group]

    def _leave_watched(self, *more: ConnectedEpoch) -> None:
        for reconfiguration in (*self._watched, *more):
            self.connector.leave(reconfiguration)
        self._watched.clear()

    def finish(self) -> None:
        """Wait until the other members have ended too, at most ``LAST_S``: they may need a result from here."""
        if self.threads.leaving.is_set():
            return
        limit = self._finishing = TimeLimit(LAST_S, turn_s=RENEW_S)
        self.hand_over.cut_link()
        with self.presence, contextlib.suppress(TimeoutError):
            while True:
                try:
                    control = self.connector.met.control
                    control.wait([control.start("barrier")], limit)
                    break
                except GroupBroken:  # a member has died, and others may repeat their last unit
                    if limit.is_over() or self._skips:
                        break
                    self.meet()
        if self.local is not None:  # this replica leaves as soon as one of its ranks does
            with contextlib.suppress(GroupBroken):
                self.local.wait([self.local.start("barrier")], limit)

    def stop(self) -> None:
        """Wait until no thread is in C++ code: Python's exit aborts a process in which one returns from there. One may
        still connect to a member that has died."""
        self.threads.leave()
        self.connector.met.cut()
        self.hand_over.cut_link()
        self.connector.stop(LAST_S)

    def close(self) -> None:
        """End the groups and the heartbeat, which otherwise last as long as this process. Call ``stop`` before."""
        for connected in (*self._watched, self.connector.now, self.connector.met, self.connector.newest):
            connected.leave()
            connected.free()
        if self.local is not None:
            self.local.leave()
            self.local.free()
        if self._heartbeat is not None:
            self._heartbeat.close()

    # -- groups of the program -----------------------------------------------------------------------------------------

    def new_group(self) -> Units:
        """Count the units of one more process group. All replicas must create their groups in the same order."""
        if len(self.units) == MAX_GROUPS:
            raise ProgramError(
                f"quorum mode supports {MAX_GROUPS} process groups of all replicas, the program wants more"
            )
        self.units.append(Units(self, len(self.units), _calls()))
        return self.units[-1]

    def connected(self, units: Units) -> GlooGroup:
        """Return the group in which the collectives of ``units`` run now. Raises GroupBroken if the epoch has ended."""
        now = self.connector.now
        if units.group not in now.groups:
            lives = [now.epoch.members[i].life for i in now.present]
            create: Callable[..., GlooGroup] = DeviceGroup
            if self.nccl is not None and len(lives) > 1:
                create = functools.partial(NcclGroup, use=self.nccl, in_thread=self.threads.start)
            group = self.connector.connect(now, f"group{units.group}", create, lives.index(self.me.life), len(lives))
            with self.threads.changed:
                if self.connector.is_over(now):  # its groups have been cut, this one too late
                    group.cut()
                    raise GroupBroken("a member was lost while the group was connected")
                now.groups[units.group] = group
        return now.groups[units.group]

    # -- for the connector's threads -----------------------------------------------------------------------------------

    @property
    def is_finishing(self) -> bool:
        return self._finishing is not None

    def training_step(self) -> int | None:
        return None if self._is_reconfiguring or self.holds is not HeldState.TRAINED else self.step

    def on_epoch(self, epoch: Epoch) -> None:
        self.hand_over.cut_link(unless_in=epoch)

    def on_connected(self, met: ConnectedEpoch) -> None:
        if self.local is not None or self.holds is not HeldState.TRAINED:
            self.threads.start(functools.partial(self._stand_in, met), "lmres-stand-in")

    # -- a change of the epoch -----------------------------------------------------------------------------------------

    def at_boundary(self, step: int) -> None:
        """Enter a new epoch if all do that now. Call it when ``step`` steps are over, before anything changes the
        state."""
        with self.threads.changed:
            self.step, met, newest = step, self.connector.met, self.connector.newest
        entry = newest.entry if newest is not met else None
        is_due = entry is not None and entry.is_after(step)
        if entry is not None and entry.forget_if_missed(step):  # else a newcomer would wait there for ever
            self.threads.start(lambda: self._epochs.renew(newest.epoch.number), "lmres-renew")
        with self.presence:
            if self._is_reconfiguring or self.connector.is_out:  # the first: the last call has raised TimeoutError
                self._meet_unless_aside()
            self.can_give = is_due and self.connector.met is met and not self._skips
            if self.can_give:
                if len(newest.epoch.members) > len(self.slots):
                    self.before_giving(step)
                self.meet()
            self._leave_if_asked(have_met=self.can_give)
            self.wait_for_enough(step)

    def wait_for_enough(self, step: int) -> None:
        """Wait between two steps while fewer than ``least`` replicas take part."""
        with self.presence:
            while self._vote_on_waiting(step):
                log.info("waiting for other replicas; training needs %d", self.least)
                self.can_give = True
                self.hand_over.cut_link()  # a pre-copy needs steps
                self.before_giving(step)
                self._meet_unless_aside()
            self.contributors.slots = self.slots

    def refuse(self, why: str) -> None:
        """Report to newcomers that this process can not give them its state. Call it in place of ``at_boundary``."""
        newest = self.connector.newest
        if newest.refusal or not newcomers(newest.epoch, self.connector.met.epoch):
            return
        newest.refusal = f"replica {self.slot} can not give its state to a new replica, because {why}"
        log.warning("%s", newest.refusal)

        def report() -> None:
            with contextlib.suppress(RuntimeError):  # the epoch is over; the next one gets its own report
                newest.store.set(_REFUSAL, newest.refusal)

        self.threads.start(report, "lmres-refuse")

    def _leave_if_asked(self, *, have_met: bool) -> None:
        """Leave the training if this replica's agent has asked for that. The agent then stops this process.

        ``have_met``: all replicas have just met after the same step, so none needs a result from here. Otherwise they
        meet once more before."""
        met = self.connector.met
        if self.connector.now is not met or met.control.rank not in leavers(met.epoch, met.present):
            return
        if not have_met:
            self._epochs.renew(met.epoch.number)
            return
        self.hand_over.cut_link()
        log.info("this replica leaves the training between two steps, because the agents have asked for that")
        self.threads.leave()
        if self.local is not None:  # the whole replica leaves as soon as one of its ranks does
            with contextlib.suppress(GroupBroken):
                self.local.wait([self.local.start("barrier")], TimeLimit(CONNECT_S))
        self._epochs.leave(has_finished=False)
        threading.Event().wait()

    def _vote_on_waiting(self, step: int) -> bool:
        """Return whether training must wait for a new replica. The ranks of this one agree on that, because one may
        know of a death before another."""
        if self.least == 1 or step % self.enters_every:
            return False
        are_few = self.connector.now.takes_part and len(self.slots) < self.least
        waits, skips = self.ranks.max_of(are_few and not self.connector.is_last, self._skips)
        return bool(waits and not skips)

    def _stand_in(self, met: ConnectedEpoch) -> None:
        """Leave ``met`` for the program if it is over and the program does not come. It may wait in a group of torch's
        own for another rank of this replica, which needs a result from its partner in another replica, whose own ranks
        wait for a result from here.

        The program of a newcomer may move its loaders for minutes, so it stays away."""
        while self.connector.met is met:
            is_new = self.holds < HeldState.TRAINED
            if self.threads.leaving.wait(POLL_S if is_new else STAND_IN_S):
                return
            with self.presence.replaced() as is_absent:
                if not is_absent or self.connector.met is not met:  # the program has entered a newer one meanwhile
                    continue
                takes_part = self.connector.now is met and met.takes_part and self._finishing is None
                if self.holds < HeldState.TRAINED:
                    self._stay_away()
                elif self.local is not None and takes_part and self.connector.is_over(met):
                    with contextlib.suppress(TimeoutError):  # the program has ended meanwhile, or waits no longer
                        self.meet_within_step()

    def _stay_away(self) -> None:
        """Let the others enter the newest epoch without this newcomer."""
        with self.threads.changed:
            if self.expected_after is not None:
                return
            self._watched.append(self.connector.met)
            self.connector.met = self.connector.newest
        self.connector.met.takes_part = False
        with contextlib.suppress(GroupBroken):
            self._exchange_progress(self.connector.met.control, HeldState.SKIPPING if self._skips else HeldState.AWAY)

    def meet(self, after: int = 0) -> Any:
        """Enter the newest epoch: hand on finished units and receive those that this process lacks. A newcomer gets
        what another member hands on. ``after``: an epoch that is too old."""
        try:
            return self._meet(after)
        except Outdated as error:
            self._is_reconfiguring = False
            self.skip_step()
            self.on_outdated(Outdated(str(error)))  # its frames and its context would keep the old groups
            return None

    def _meet_unless_aside(self) -> None:
        if not self._skips:  # a thread may have stepped aside for the program
            self.meet()

    def _meet(self, after: int) -> Any:
        self._is_reconfiguring = True
        after = max(after, self.connector.met.epoch.number)
        while True:
            if self.connector.met.takes_part:
                self.connector.leave(self.connector.met)
            else:
                self._watched.append(self.connector.met)
            gloo.as_wait(self._enter_newer, after)
            if self.holds is not HeldState.TRAINED and not self.is_in_loop:
                self._enter_with_all_ranks()
            try:
                result = self._exchange(self.connector.met)
            except GroupBroken as error:
                log.debug("epoch %d ended while its members met: %s", self.connector.met.epoch.number, error)
                result = None
            after = self.connector.met.epoch.number
            has_joined = result is not None and result.has_joined
            if result is not None and not has_joined:
                # This newcomer must wait until all are at the same step. Its other ranks may still wait in this epoch.
                self._epochs.renew(after)
            if self.holds is not HeldState.TRAINED and self.local is not None:
                has_joined, after = self._compare(self.local, result)
            if has_joined:
                break
        assert result is not None
        # A loss brings all lanes here. After a skipped step, another lane may wait for this rank to agree on a step.
        if self.local is None or not self.connector.met.is_skipped:
            self.connector.met.close_entry()
        if result.place is not None:
            self._place, self.step = result.place, result.place.step
            if not self.is_in_loop:
                self.take_part()
        elif self.connector.met.takes_part:
            before, self.connector.now = self.slots, self.connector.met
            for slot in self.slots if self.holds is HeldState.TRAINED else ():
                if slot not in before:
                    log.info("replica %d takes part again after step %d", slot, self.step)
        if self.connector.met.takes_part:
            self.holds, self._epochs.is_new = HeldState.TRAINED, False
            place, absent = result.place, max(0, self.size - len(self.connector.met.present))
            step = self.step if place else max(self.step, self.steps_made())
            batches, missed = (place.batches, place.missed) if place else self.participation.counts(step)
            self._report(step=step, replicas=self.size, absent=absent, batches=batches, missed=missed)
            self._note_holders(self.connector.met)
        self._is_reconfiguring = False
        return result.received

    def _note_holders(self, met: ConnectedEpoch) -> None:
        self.connector.note_taking_part()
        if met.control.rank == met.present[0]:
            heartbeats = [met.epoch.members[i].heartbeat(self.rank) for i in met.present]
            self.threads.start(functools.partial(self._epochs.holders.note, heartbeats, self.step), "lmres-holders")

    def _report(self, **changes: int) -> None:
        self.participation = replace(self.participation, **changes)
        self.on_participation(self.participation)

    def meet_within_step(self) -> None:
        """Enter a newer epoch, because the last one is over. Newcomers that need the state of several ranks must wait:
        other ranks of this replica may be at another step."""
        self.can_give = self.can_give and self.local is None
        self.meet()

    def _meet_if_over(self) -> None:
        if self.connector.is_over(self.connector.now):
            self.meet_within_step()

    def _compare(self, local: GlooGroup, result: ReconfigurationResult | None) -> tuple[bool, int]:
        """Return whether all ranks of this new replica have the same result, and the newest epoch that one of them has
        seen. If not, they try again together."""
        has_joined = result is not None and result.has_joined
        step = result.place.step if result is not None and result.place is not None else -1
        mine = torch.tensor([self.connector.met.epoch.number, int(has_joined), step], device="cpu")
        everyone = [torch.zeros_like(mine) for _ in range(local.size)]
        local.wait([local.start("allgather", [everyone], [mine])])
        found = {tuple(each.tolist()) for each in everyone}
        return len(found) == 1 and has_joined, max(epoch for epoch, _, _ in found)

    def _enter_with_all_ranks(self) -> None:
        """Move on until all ranks of this new replica are in one epoch. A sender may need all of its own ranks to
        gather its state, and each of these waits for its partner here."""
        while True:
            number = self.connector.met.epoch.number
            newest, oldest = self.ranks.max_of(number, -number, meets=False)
            if newest == -oldest:
                return
            if number < newest:
                self.connector.leave(self.connector.met)
                gloo.as_wait(self._enter_newer, newest - 1)

    def _enter_newer(self, after: int) -> None:
        said_s = time.monotonic() + SAY_AFTER_S
        while True:
            if self._skips and self.connector.is_out:
                self._epochs.join()
            with self.threads.changed:
                self.threads.changed.wait_for(
                    lambda: self.connector.gives_up or self.connector.newest.epoch.number > after, timeout=RENEW_S
                )
                if self.connector.gives_up:
                    raise TimeoutError(self.connector.gives_up)
                if self.connector.is_out and self.holds is HeldState.TRAINED:
                    raise Outdated("the other replicas have gone on without this one")
                if self.connector.newest.epoch.number > after:
                    self.connector.met = self.connector.newest
                    return
            if gloo.on_wait is not None:
                gloo.on_wait()
            if self._finishing is not None and (self.connector.is_last or self._finishing.is_over()):
                raise TimeoutError("the other replicas have ended")
            if self.connector.has_left:
                self.connector.end_unfit()
            if self.connector.is_last and self.holds < HeldState.TRAINED and not self._skips:
                self._end_with_others()
            if self.connector.seen <= after:
                self._epochs.renew(after)
            if time.monotonic() > said_s:
                said_s = time.monotonic() + SAY_EVERY_S
                log.warning("waiting for other replicas; training needs %d", self.least)

    def _exchange(self, now: ConnectedEpoch) -> ReconfigurationResult:
        """Do what the members agree on."""
        control = now.control
        self.on_reconfiguration(now.epoch.number)
        if self.holds is not HeldState.TRAINED and (link := self.hand_over.link) is not None:
            self.hand_over.end_link(link)  # of a reconfiguration that another rank has missed
        if self.holds is HeldState.TRAINED and len(now.epoch.members) > len(self.slots):
            self.threads.start(functools.partial(self._check_newcomers, now, self.step), "lmres-newcomers")
        progress = self._exchange_progress(control, self.holds)
        now.is_skipped = any(each.holds is HeldState.SKIPPING for each in progress)
        if now.epoch.is_last and not self._skips and all(each.holds < HeldState.TRAINED for each in progress):
            self._end_with_others()
            raise GroupBroken("the other replicas have not finished")
        if is_divided(progress):
            if self.is_in_loop:
                raise StateLost("the other replicas begin the program again, so this one does too")
            raise GroupBroken("a member has to begin its program again")
        if is_overtaken(progress):
            if self.holds is HeldState.TRAINED:
                raise Outdated(f"a replica has come with step {max(each.step for each in progress)}")
            raise GroupBroken("the members that train have an older state")
        if self.connector.awaits_stopped(progress):
            raise GroupBroken("a stopped replica may have a newer state")
        self.connector.hands_over = True
        try:
            return self._carry_out(now, agree(progress), progress)
        finally:
            self.connector.hands_over = False

    def _check_newcomers(self, now: ConnectedEpoch, step: int) -> None:
        """Ask for a new epoch if the training stands still after this meeting has begun. A process whose threads all
        hang still has its heartbeat, but it can not connect again, and is removed for that."""
        limit = TimeLimit(2 * CONNECT_S)
        while not self.threads.leaving.wait(limit.next_turn_s()) and self.connector.met is now and self.step == step:
            if limit.is_over():
                self._epochs.renew(now.epoch.number)
                return

    def _carry_out(
        self, now: ConnectedEpoch, agreed: Agreement, progress: tuple[MemberProgress, ...]
    ) -> ReconfigurationResult:
        control = now.control
        self.hand_over.begin(now, agreed, progress)
        self.hand_over.pass_results(now, agreed, self.units)
        now.present = agreed.present
        now.takes_part = control.rank in agreed.present
        if control.rank == agreed.sender:
            self.hand_over.give(now, agreed, progress)
        if control.rank in (*agreed.receivers, *agreed.far):
            assert agreed.sender is not None
            self._report(sender=now.epoch.slots[agreed.sender])
            received = self.hand_over.receive(now, agreed)
            place = progress[agreed.sender] if control.rank in agreed.receivers else None
            return ReconfigurationResult(has_joined=True, received=received, place=place)
        place = progress[control.rank] if self.holds is HeldState.STORED and now.takes_part else None
        return ReconfigurationResult(has_joined=now.takes_part, place=place)

    def _end_with_others(self) -> None:
        """End this process if the others have really finished. One that has failed with an exit code looks like that
        until its agent starts it again."""
        with self.threads.changed:
            if TimeLimit(LAST_S).wait(
                functools.partial(self.threads.changed.wait_for, lambda: not self.connector.is_last)
            ):
                return
        log.warning("the other replicas have finished the training, so this one ends")
        self.threads.leaving.set()
        raise SystemExit(0)

    def _exchange_progress(self, control: GlooGroup, holds: HeldState) -> tuple[MemberProgress, ...]:
        batches, missed = self.participation.counts(self.step)
        offer = (
            self.hand_over.offer() if len(self.slots) >= self.least else PreCopy.NONE
        )  # else the members wait anyway
        mine = MemberProgress(
            holds=holds,
            can_give=self.can_give,
            step=self.step,
            is_in_loop=self.is_in_loop,
            is_far=self.is_far,
            compares_every=self.compares_every,
            patience_ms=round(self.hand_over.patience_s * 1000),
            precopy=offer if holds is HeldState.TRAINED else self.hand_over.precopy,
            batches=batches,
            missed=missed,
            finished=tuple(units.finished for units in self.units),
        )
        due_s = time.monotonic() + SAY_AFTER_S

        def say_why() -> None:
            nonlocal due_s
            if time.monotonic() > due_s:
                due_s, why, store = (
                    time.monotonic() + SAY_EVERY_S,
                    "they have not ended their step",
                    self.connector.met.store,
                )
                with contextlib.suppress(RuntimeError):  # the store is lost, which is reported elsewhere
                    why = store.get(_REFUSAL).decode() if store.check([_REFUSAL]) else why
                log.warning("this new replica waits for the state of the others: %s", why)

        return exchange(
            control, mine, say_why if holds in (HeldState.NOTHING, HeldState.INITIAL, HeldState.STORED) else None
        )


def _calls() -> str:
    """Return the calls from the program's own code to here, without those of lmres."""
    stack = [each for each in traceback.walk_stack(None) if not module_of(each[0]).startswith("lmres.")]
    while stack and not is_program(stack[-1][0].f_code.co_filename):
        stack.pop()
    return " > ".join(f"{frame.f_code.co_name}:{line}" for frame, line in reversed(stack))
