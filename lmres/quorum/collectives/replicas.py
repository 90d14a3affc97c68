"""This process among its replicas: it follows the committed epochs and carries each unit through a change of them.

A thread connects each new epoch beside the training. Members enter it when a step is over, or at once if a member was
lost. Then they meet: they compare how many units they have finished, hand on what some of them lack, and do the rest
again. If the program waits elsewhere, a thread does that in its place. Newcomers get their state in a reconfiguration.
Until then a process is the only member of an epoch of its own, in which its program runs as usual.
"""

from __future__ import annotations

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
from typing import Any, NoReturn, Protocol

import torch
import torch.distributed as dist

from lmres.errors import ProgramError
from lmres.quorum.collectives import gloo, transport
from lmres.quorum.collectives.device_group import DeviceGroup
from lmres.quorum.collectives.entry import Entry
from lmres.quorum.collectives.first_results import FirstResults
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.nccl import NcclGroup, NcclUse
from lmres.quorum.collectives.reconfigure import MAX_GROUPS, Reconfiguration, ReconfigurationResult, exchange
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.units import Contributors, Presence, Units
from lmres.quorum.epoch import (
    Agreement,
    Holds,
    MemberProgress,
    PreCopy,
    StateLost,
    agree,
    has_lost,
    is_divided,
    leavers,
    newcomers,
)
from lmres.quorum.membership.heartbeat import Heartbeat, is_alive
from lmres.rendezvous.protocol.records import Epoch, EpochMember, Participation
from lmres.system.auth import Secret
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

CONNECT_S = 30.0
GROUP_S = CONNECT_S
"""How long a group of the program may take to connect."""
POLL_S = 0.02
RETRY_S = 0.5
RENEW_S = 1.0
LAST_S = 5.0
NOT_FIT = 75
"""Exit code of a process that must not continue, because its state may differ from that of the others."""
LEFT_OUT_S = 1.5
"""The agents get so long to name a frozen rank, before the exit of a healthy one looks like the cause."""
STAND_IN_S = 1.0
"""How long the program may take to enter a new epoch by itself, once the last one is over."""
SAY_AFTER_S, SAY_EVERY_S = 5.0, 60.0
_REFUSAL = "refusal"
_MAXIMUM = gloo.reducing(dist.ReduceOp.MAX)


class EpochSource(Protocol):
    """Where this process learns of epochs. Any thread may call it. ``is_new``: this replica does not take part yet."""

    is_new: bool

    def next(self, after: int) -> Epoch:
        """Wait for an epoch newer than ``after``, and return the newest."""

    def renew(self, number: int) -> None:
        """Ask for a new epoch with the same members, unless there is one already."""

    def remove(self, replica: EpochMember, reason: str) -> None:
        """Ask for a new epoch without this member."""

    def leave(self, *, has_finished: bool) -> None:
        """End this replica's part. It learns of no more epochs."""


class Replicas:
    """``me``: this replica. ``rank``: the place of this process within it. ``local``: a group of its processes, None if
    it has only one. ``size``: the number of slots.

    Collectives join only ranks with the same place in their replicas.

    ``open_store`` returns a store for the groups of an epoch, in which all keys begin with a prefix. ``state``: returns
    what a newcomer needs, given its progress and whether it is still far behind. ``secret``: that of the run.
    ``heartbeat``: that of this process, which ``close`` ends.
    """

    def __init__(  # noqa: PLR0915 (it only declares attributes)
        self,
        me: EpochMember,
        size: int,
        epochs: EpochSource,
        open_store: Callable[[str], RunStore],
        *,
        rank: int = 0,
        local: GlooGroup | None = None,
        state: Callable[[MemberProgress, bool], object] = lambda newcomer, far: None,
        secret: Secret | None = None,
        heartbeat: Heartbeat | None = None,
    ) -> None:
        self.me, self.rank, self.local = me, rank, local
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
        self.secret = secret
        self.size = size
        self.units: list[Units] = []
        self.contributors = Contributors()
        self.state = state
        self.step = 0
        self.is_in_loop = False
        """See ``MemberProgress``. If it is set, this process takes part only after ``take_part``."""
        self.is_far = False
        """See ``MemberProgress``."""
        self.precopy = PreCopy.NONE
        """What this process asks for as a newcomer (see ``MemberProgress``)."""
        self.digests: dict[str, str] = {}
        """See ``MemberProgress``."""
        self.expected_after: int | None = None
        """Set while the members of any newer epoch than this one wait for this newcomer (see ``announce``)."""
        self.on_link: Callable[[GlooGroup], None] | None = None
        """Begins to send a pre-copy over this link. None: this program sends none."""
        self.on_reconfiguration: Callable[[int], None] = lambda epoch: None
        """Called with the number of an epoch before this process waits for its members."""
        self.on_begin_again: Callable[[], None] = lambda: None
        """Called before all replicas begin again."""
        self.participation = Participation()
        self.on_participation: Callable[[Participation], None] = lambda participation: None
        self.memory: torch.Tensor | None = None
        """Where to receive the state of another member, if it fits there."""
        self.trains_alone = False
        """Whether gradients are not averaged. Then newcomers enter only when the parameters are."""
        self.uneven = ""
        """Set if a newcomer must have as many batches as the others: what to say if it has not."""
        self.can_give = False
        """Whether the state is still that of the step after which all enter the epoch: newcomers can start from it."""
        self.first_results: FirstResults | None = None
        """Set during the program's set-up."""
        self.presence = Presence()
        self._epochs, self._open_store = epochs, open_store
        self._changed = threading.Condition()
        alone = Epoch(number=0, members=(me,))
        place = dist.HashStore()
        self._now = self._met = self._newest = Reconfiguration(
            alone, place, GlooGroup(place, 0, 1), (0,), takes_part=False
        )
        """The epochs whose groups the program uses, which this process has entered last, and which is connected."""
        self._seen = 0
        self._holds = Holds.TRAINED
        self._is_last = False
        self._has_left = False
        """Whether another rank of this replica has ended the program, and the replica is no member any more."""
        self._finishing: TimeLimit | None = None
        self._leaving = threading.Event()
        self._threads: list[threading.Thread] = []
        self._stores: list[RunStore] = []
        self._link: tuple[GlooGroup, str] | None = None
        self._heartbeat = heartbeat
        self._watched: list[Reconfiguration] = []
        """Epochs in which this process was not present."""
        self._place: MemberProgress | None = None
        self._is_reconfiguring = False

    @property
    def slot(self) -> int:
        """The slot of this replica."""
        index = self._now.epoch.index(self.me.life)
        assert index is not None
        return self._now.epoch.slots[index]

    @property
    def slots(self) -> tuple[int, ...]:
        """The slots of the replicas that take part now."""
        return tuple(self._now.epoch.slots[i] for i in self._now.present)

    @property
    def is_late(self) -> bool:
        """Whether this process has got its state from one that trained already."""
        return self._place is not None and self._place.holds is Holds.TRAINED

    @property
    def epoch(self) -> int:
        return self._now.epoch.number

    @property
    def current(self) -> Reconfiguration:
        """The epoch whose groups the program uses."""
        return self._now

    def has_ended(self, now: Reconfiguration) -> bool:
        """Return whether this process has left an epoch that was current, or a member has."""
        return self._now is not now or has_lost(now.epoch, self._newest.epoch) or self._leaving.is_set()

    def connect_beside(self, now: Reconfiguration, name: str) -> GlooGroup:
        """Return a new group of the members that take part, which the caller must end. Raises GroupBroken."""
        return self._connect(now, name, GlooGroup, now.present.index(now.control.rank), len(now.present))

    def is_missing(self, slot: int) -> bool:
        """Return whether the others train without a replica in this slot. A newcomer has none of them yet."""
        return self._now.takes_part and slot not in self.slots

    def begin_again(self, why: str) -> NoReturn:
        """End this process. All replicas must do that at the same collective. They come back when all slots are
        filled."""
        log.error("%s. All replicas begin again from their newest state, once all slots are filled", why)
        self.on_begin_again()
        os._exit(NOT_FIT)

    # -- the start and the end -----------------------------------------------------------------------------------------

    def enter(self, joined_in: int, holds: Holds, *, least: int) -> Any:
        """Take part in the training as soon as there are ``least`` members. ``joined_in``: the first epoch with this
        replica. Return what another member hands on, None if this process has the state already."""
        self._seen, self._holds, self.least, self.can_give = joined_in - 1, holds, least, True
        self._epochs.is_new = True
        with self.presence:
            threading.Thread(target=self._follow, name="lmres-enter", daemon=True).start()
            received = self.meet()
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
        with self._changed:
            after = self.expected_after = self._met.epoch.number
        # Some ranks may have stayed away from an epoch that others have not seen.
        after = self.expected_after = self.max_of_ranks(after, meets=False)[0]
        self._epochs.renew(after)
        return after

    def note_lost_state(self) -> None:
        """Note that this process can not continue from its stored state any more."""
        self._holds = Holds.NOTHING

    def take_part(self) -> None:
        """Use the groups of the others from now on. This process has their state."""
        assert self._place is not None
        self._now, self.is_in_loop, self.compares_every = self._met, False, self._place.compares_every
        for reconfiguration in self._watched:
            self._leave(reconfiguration)
        self._watched.clear()
        for units in self.units:
            units.begun = units.finished = self._place.finished[units.group]

    def finish(self) -> None:
        """Wait until the other members have ended too, at most ``LAST_S``: they may need a result from here."""
        if self._leaving.is_set():
            return
        limit = self._finishing = TimeLimit(LAST_S, turn_s=RENEW_S)
        self._cut_link()
        with self.presence, contextlib.suppress(TimeoutError):
            while True:
                try:
                    control = self._met.control
                    control.wait([control.start("barrier")], limit)
                    break
                except GroupBroken:  # a member has died, and others may repeat their last unit
                    if limit.is_over():
                        break
                    self.meet()
        if self.local is not None:  # this replica leaves as soon as one of its ranks does
            with contextlib.suppress(GroupBroken):
                self.local.wait([self.local.start("barrier")], limit)

    def stop(self) -> None:
        """Wait until no thread is in C++ code: Python's exit aborts a process in which one returns from there. One may
        still connect to a member that has died."""
        with self._changed:
            self._leaving.set()
            threads = self._threads
        self._met.cut()
        self._cut_link()
        gloo.stop_connecting(threads)
        for store in self._stores:
            store.close()
        limit = TimeLimit(CONNECT_S + LAST_S)
        for thread in threads:
            while thread.is_alive() and not limit.is_over():
                thread.join(limit.next_turn_s())

    def close(self) -> None:
        """End the groups and the heartbeat, which otherwise last as long as this process. Call ``stop`` before."""
        for connected in (*self._watched, self._now, self._met, self._newest):
            connected.leave()
            connected.free()
        if self.local is not None:
            self.local.leave()
            self.local.free()
        if self._heartbeat is not None:
            self._heartbeat.close()

    def start_thread(self, work: Callable[[], None], name: str) -> None:
        """Run ``work`` in a thread that ends before this process does."""
        with self._changed:
            if not self._leaving.is_set():
                thread = threading.Thread(target=work, name=name, daemon=True)
                thread.start()
                self._threads = [*(each for each in self._threads if each.is_alive()), thread]

    # -- groups of the program -----------------------------------------------------------------------------------------

    def new_group(self) -> Units:
        """Count the units of one more process group. All replicas must create their groups in the same order."""
        if len(self.units) == MAX_GROUPS:
            raise ProgramError(
                f"quorum mode supports {MAX_GROUPS} process groups of all replicas, the program wants more"
            )
        self.units.append(Units(self, len(self.units)))
        return self.units[-1]

    def connected(self, units: Units) -> GlooGroup:
        """Return the group in which the collectives of ``units`` run now. Raises GroupBroken if the epoch has ended."""
        now = self._now
        if units.group not in now.groups:
            lives = [now.epoch.members[i].life for i in now.present]
            create: Callable[..., GlooGroup] = DeviceGroup
            if self.nccl is not None and len(lives) > 1:
                create = functools.partial(NcclGroup, use=self.nccl, in_thread=self.start_thread)
            group = self._connect(now, f"group{units.group}", create, lives.index(self.me.life), len(lives))
            with self._changed:
                if self._is_over(now):  # its groups have been cut, this one too late
                    group.cut()
                    raise GroupBroken("a member was lost while the group was connected")
                now.groups[units.group] = group
        return now.groups[units.group]

    def _connect(
        self, now: Reconfiguration, name: str, create: Callable[..., GlooGroup], rank: int, size: int
    ) -> GlooGroup:
        """Connect in a thread, because it blocks if a member dies meanwhile."""
        made: list[GlooGroup | Exception] = []

        def connect() -> None:
            try:
                result: GlooGroup | Exception = create(dist.PrefixStore(name, now.store), rank, size, GROUP_S)
            except RuntimeError as error:
                result = error
            with self._changed:
                made.append(result)
                self._changed.notify_all()

        def wait() -> None:  # a member comes only when its program needs the group
            while not made and not self._is_over(now):
                with self._changed:
                    self._changed.wait_for(lambda: made, POLL_S)
                if gloo.on_wait is not None:
                    gloo.on_wait()

        self.start_thread(connect, "lmres-connect")
        gloo.as_wait(wait)
        if not made:
            raise GroupBroken("a member was lost while the group was connected")
        if isinstance(made[0], Exception):
            raise GroupBroken(str(made[0]))
        return made[0]

    # -- the ranks of this replica -------------------------------------------------------------------------------------

    def run_within(self, collective: str, *calls: tuple[Any, ...], group: GlooGroup | None = None) -> None:
        """Run collectives of the ranks of this replica, or those in ``group``, one for each of ``calls``, which are the
        arguments. Another rank may come late because it needs a result from its partner in another replica, whose own
        ranks wait for a result from here. So meet the others meanwhile."""
        group = group or self.local
        assert group is not None
        with self.presence:
            works = [group.start(collective, *arguments) for arguments in calls]
            group.wait(works, meanwhile=lambda: self.meet_within_step() if self._is_over(self._now) else None)

    def max_of_ranks(self, *values: int, meets: bool = True, waits: bool = True) -> list[int]:
        """Return the maximum of each value over the ranks of this replica. All must call this.

        ``meets``: see ``run_within``; a newcomer does not. Without that and ``waits``, this rank only gives its values.
        """
        if self.local is None:
            return list(values)
        found = torch.tensor(values, dtype=torch.int64, device="cpu")
        if meets:
            self.run_within("allreduce", ([found], _MAXIMUM))
        else:
            work = self.local.start("allreduce", [found], _MAXIMUM)
            if not waits:
                return list(values)
            self.local.wait([work])
        return list(found.tolist())

    def for_all_ranks(self, *facts: bool) -> list[bool]:
        """Return which facts are true on all ranks of this new replica. All must call this. A rank where none is true
        knows the answer, and does not wait for the others."""
        are_false = self.max_of_ranks(*(not fact for fact in facts), meets=False, waits=any(facts))
        return [not is_false for is_false in are_false]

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
        with self._changed:
            if self.link is link:
                self._link = None
        self.start_thread(free, "lmres-free")

    def _cut_link(self, unless_in: Epoch | None = None) -> None:
        """Make the owner of the link end it, unless the other replica is in this epoch."""
        link = self._link
        if link is not None and (unless_in is None or unless_in.index(link[1]) is None):
            link[0].cut()

    def _open_link(self, now: Reconfiguration, pair: tuple[int, int]) -> GlooGroup:
        """Connect two members of a reconfiguration, given by their index. Raises GroupBroken."""
        rank = pair.index(now.control.rank)
        link = self._connect(now, "link", GlooGroup, rank, 2)
        with self._changed:
            self._link = link, now.epoch.members[pair[1 - rank]].life
        return link

    # -- connecting the epochs, beside the training --------------------------------------------------------------------

    def _is_over(self, reconfiguration: Reconfiguration) -> bool:
        """Return whether a member has left this epoch."""
        return reconfiguration.control.is_broken or has_lost(reconfiguration.epoch, self._newest.epoch)

    def _leave(self, reconfiguration: Reconfiguration) -> None:
        reconfiguration.leave()
        self.start_thread(reconfiguration.free, "lmres-free")

    def _follow(self) -> None:
        while True:
            epoch = self._epochs.next(self._seen)
            with self._changed:
                self._seen, self._is_last = epoch.number, epoch.is_last
                self._changed.notify_all()
            self._cut_link(unless_in=epoch)
            if self._leaving.is_set() or (epoch.is_last and self._finishing is not None):
                return
            if epoch.index(self.me.life) is None:
                self._has_left = self.slot in epoch.finished
                if self._has_left:  # this rank may still save its results, which needs no other replica
                    self._met.cut()
                    return
                self._end_unfit()
            if len(epoch.members) >= self.least or epoch.is_last:
                self.start_thread(functools.partial(self._prepare, epoch), "lmres-prepare")

    def _end_unfit(self) -> NoReturn:
        log.error("the other replicas continue without this one (slot %d), so this process ends", self.slot)
        if self.local is not None:
            time.sleep(LEFT_OUT_S)
        os._exit(NOT_FIT)

    def _prepare(self, epoch: Epoch) -> None:
        """Connect an epoch beside the training. If a member was lost, end the collectives that wait for it."""
        index = epoch.index(self.me.life)
        assert index is not None
        with self._changed:
            if self._leaving.is_set():
                return
            store, entries = (self._open_store(f"{epoch.number}/{name}/") for name in (self.rank, "entry"))
            self._stores = [*(each for each in self._stores if not each.is_closed), store, entries]
        store.set_timeout(timedelta(seconds=CONNECT_S))
        entries.set_timeout(timedelta(seconds=2 * CONNECT_S))  # the other ranks of a replica may connect later
        with TimeLimit(math.inf).running() as waiting:
            try:
                control = GlooGroup(dist.PrefixStore("control", store), index, len(epoch.members), CONNECT_S)
            except RuntimeError as error:  # gloo's own timeouts go on while the job is stopped
                self._try_again(epoch, store, error, was_stopped=waiting.missed_s() > CONNECT_S / 10)
                store.close()
                entries.close()
                return
        store.set_timeout(gloo.FOREVER)  # a member may still compute when another one needs a group of the program
        ranks = sum(len(member.pulses) for member in epoch.members)
        entry = Entry(entries, ranks, self._changed, self._training_step, self.enters_every)
        reconfiguration = Reconfiguration(epoch, store, control, tuple(range(len(epoch.members))), entry=entry)
        with self._changed:
            if self._newest.epoch.number > epoch.number:
                self._leave(reconfiguration)
                return
            old, self._newest, met = self._newest, reconfiguration, self._met
            self._changed.notify_all()
        if old is not met:  # so the program will never enter it
            self._leave(old)
        if has_lost(met.epoch, epoch):
            met.cut()
        if self.local is not None or self._holds is not Holds.TRAINED:
            self.start_thread(functools.partial(self._stand_in, met), "lmres-stand-in")
        try:
            entry.agree()
        except RuntimeError as error:
            self._try_again(epoch, store, error)

    def _remove_unconnected(self, epoch: Epoch, store: RunStore) -> None:
        """Go on without the members that do not answer, if an epoch could not be entered. If all do, go on without a
        newcomer: the others were connected before.

        Of two replicas that do not reach each other, the first that asks here stays. One that reaches few others needs
        longer for that."""
        if self._holds is not Holds.TRAINED or self._newest.epoch.number > epoch.number:
            return
        try:
            silent = [
                member
                for i, member in enumerate(epoch.members)
                if not (store.check([f"control/0/{i}"]) and is_alive(member.heartbeat(self.rank)))
            ]
        except RuntimeError as error:  # nobody is to blame if the store fails
            log.debug("epoch %d: the store does not tell which members are there: %s", epoch.number, error)
            return
        if all(member.life != self.me.life for member in silent):
            for member in silent or newcomers(epoch, self._met.epoch)[:1]:
                self._epochs.remove(member, "the others can not connect with it")

    def _try_again(self, epoch: Epoch, store: RunStore, error: RuntimeError, *, was_stopped: bool = False) -> None:
        """Ask for a new epoch, because this one could not be entered."""
        if self._leaving.is_set():
            return
        if not (was_stopped or isinstance(error, dist.DistNetworkError)):  # else no member is to blame
            self._remove_unconnected(epoch, store)
        time.sleep(RETRY_S)
        if epoch.number == self._seen:
            log.warning("the replicas can not connect (epoch %d): %s; they try again", epoch.number, error)
            self._epochs.renew(epoch.number)

    # -- a change of the epoch -----------------------------------------------------------------------------------------

    def at_boundary(self, step: int) -> None:
        """Enter a new epoch if all do that now. Call it when ``step`` steps are over, before anything changes the
        state."""
        with self._changed:
            self.step, met, newest = step, self._met, self._newest
        entry = newest.entry if newest is not met else None
        is_due = entry is not None and entry.is_after(step)
        if entry is not None and entry.forget_if_missed(step):  # else a newcomer would wait there for ever
            self.start_thread(lambda: self._epochs.renew(newest.epoch.number), "lmres-renew")
        with self.presence:
            self.can_give = is_due and self._met is met
            if self.can_give:
                if len(newest.epoch.members) > len(self.slots):
                    self.before_giving(step)
                self.meet()
            self._leave_if_asked(have_met=self.can_give)
            while self._vote_on_waiting(step):
                log.info("waiting for other replicas; training needs %d", self.least)
                self.can_give = True
                self._cut_link()  # a pre-copy needs steps
                self.before_giving(step)
                self.meet()
            self.contributors.slots = self.slots

    def refuse(self, why: str) -> None:
        """Report to newcomers that this process can not give them its state. Call it in place of ``at_boundary``."""
        newest = self._newest
        if newest.refusal or not newcomers(newest.epoch, self._met.epoch):
            return
        newest.refusal = f"replica {self.slot} can not give its state to a new replica, because {why}"
        log.warning("%s", newest.refusal)

        def report() -> None:
            with contextlib.suppress(RuntimeError):  # the epoch is over; the next one gets its own report
                newest.store.set(_REFUSAL, newest.refusal)

        self.start_thread(report, "lmres-refuse")

    def _leave_if_asked(self, *, have_met: bool) -> None:
        """Leave the training if this replica's agent has asked for that. The agent then stops this process.

        ``have_met``: all replicas have just met after the same step, so none needs a result from here. Otherwise they
        meet once more before."""
        met = self._met
        if self._now is not met or met.control.rank not in leavers(met.epoch, met.present):
            return
        if not have_met:
            self._epochs.renew(met.epoch.number)
            return
        self._cut_link()
        log.info("this replica leaves the training between two steps, because the agents have asked for that")
        with self._changed:
            self._leaving.set()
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
        are_few = self._now.takes_part and len(self.slots) < self.least
        return any(self.max_of_ranks(are_few and not self._is_last))

    def _stand_in(self, met: Reconfiguration) -> None:
        """Leave ``met`` for the program if it is over and the program does not come. It may wait in a group of torch's
        own for another rank of this replica, which needs a result from its partner in another replica, whose own ranks
        wait for a result from here.

        The program of a newcomer may move its loaders for minutes, so it stays away."""
        while self._met is met:
            is_new = self._holds < Holds.TRAINED
            if self._leaving.wait(POLL_S if is_new else STAND_IN_S):
                return
            with self.presence.replaced() as is_absent:
                if not is_absent or self._met is not met:  # the program has entered a newer one meanwhile
                    continue
                takes_part = self._now is met and met.takes_part and self._finishing is None
                if self._holds < Holds.TRAINED:
                    self._stay_away()
                elif self.local is not None and takes_part and self._is_over(met):
                    with contextlib.suppress(TimeoutError):  # the program has ended meanwhile
                        self.meet_within_step()

    def _stay_away(self) -> None:
        """Let the others enter the newest epoch without this newcomer."""
        with self._changed:
            if self.expected_after is not None:
                return
            self._watched.append(self._met)
            self._met = self._newest
        self._met.takes_part = False
        with contextlib.suppress(GroupBroken):
            self._exchange_progress(self._met.control, Holds.AWAY)

    def _training_step(self) -> int | None:
        return None if self._is_reconfiguring or self._holds is not Holds.TRAINED else self.step

    def meet(self, after: int = 0) -> Any:
        """Enter the newest epoch: hand on finished units and receive those that this process lacks. A newcomer gets
        what another member hands on. ``after``: an epoch that is too old."""
        self._is_reconfiguring = True
        after = max(after, self._met.epoch.number)
        while True:
            if self._met.takes_part:
                self._leave(self._met)
            else:
                self._watched.append(self._met)
            gloo.as_wait(self._enter_newer, after)
            if self._holds is not Holds.TRAINED and not self.is_in_loop:
                self._enter_with_all_ranks()
            try:
                result = self._exchange(self._met)
            except GroupBroken as error:
                log.debug("epoch %d ended while its members met: %s", self._met.epoch.number, error)
                result = None
            after = self._met.epoch.number
            has_joined = result is not None and result.has_joined
            if result is not None and not has_joined:
                # This newcomer must wait until all are at the same step. Its other ranks may still wait in this epoch.
                self._epochs.renew(after)
            if self._holds is not Holds.TRAINED and self.local is not None:
                has_joined, after = self._compare(self.local, result)
            if has_joined:
                break
        assert result is not None
        self._met.close_entry()
        if result.place is not None:
            self._place, self.step = result.place, result.place.step
            if not self.is_in_loop:
                self.take_part()
        elif self._met.takes_part:
            before, self._now = self.slots, self._met
            for slot in self.slots if self._holds is Holds.TRAINED else ():
                if slot not in before:
                    log.info("replica %d takes part again after step %d", slot, self.step)
        if self._met.takes_part:
            self._holds, self._epochs.is_new = Holds.TRAINED, False
            place, absent = result.place, max(0, self.size - len(self._met.present))
            batches, missed = (place.batches, place.missed) if place else self.participation.counts(self.step)
            self._report(step=self.step, replicas=self.size, absent=absent, batches=batches, missed=missed)
        self._is_reconfiguring = False
        return result.received

    def _report(self, **changes: int) -> None:
        self.participation = replace(self.participation, **changes)
        self.on_participation(self.participation)

    def meet_within_step(self) -> None:
        """Enter a newer epoch, because the last one is over. Newcomers that need the state of several ranks must wait:
        other ranks of this replica may be at another step."""
        self.can_give = self.can_give and self.local is None
        self.meet()

    def _compare(self, local: GlooGroup, result: ReconfigurationResult | None) -> tuple[bool, int]:
        """Return whether all ranks of this new replica have the same result, and the newest epoch that one of them has
        seen. If not, they try again together."""
        has_joined = result is not None and result.has_joined
        step = result.place.step if result is not None and result.place is not None else -1
        mine = torch.tensor([self._met.epoch.number, int(has_joined), step], device="cpu")
        everyone = [torch.zeros_like(mine) for _ in range(local.size)]
        local.wait([local.start("allgather", [everyone], [mine])])
        found = {tuple(each.tolist()) for each in everyone}
        return len(found) == 1 and has_joined, max(epoch for epoch, _, _ in found)

    def _enter_with_all_ranks(self) -> None:
        """Move on until all ranks of this new replica are in one epoch. A sender may need all of its own ranks to
        gather its state, and each of these waits for its partner here."""
        while True:
            number = self._met.epoch.number
            newest, oldest = self.max_of_ranks(number, -number, meets=False)
            if newest == -oldest:
                return
            if number < newest:
                self._leave(self._met)
                gloo.as_wait(self._enter_newer, newest - 1)

    def _enter_newer(self, after: int) -> None:
        said_s = time.monotonic() + SAY_AFTER_S
        while True:
            with self._changed:
                if self._changed.wait_for(lambda: self._newest.epoch.number > after, timeout=RENEW_S):
                    self._met = self._newest
                    return
            if gloo.on_wait is not None:
                gloo.on_wait()
            if self._finishing is not None and (self._is_last or self._finishing.is_over()):
                raise TimeoutError("the other replicas have ended")
            if self._has_left:
                self._end_unfit()
            if self._is_last and self._holds < Holds.TRAINED:
                self._end_with_others()
            if self._seen <= after:
                self._epochs.renew(after)
            if time.monotonic() > said_s:
                said_s = time.monotonic() + SAY_EVERY_S
                log.warning("waiting for other replicas; training needs %d", self.least)

    def _exchange(self, now: Reconfiguration) -> ReconfigurationResult:
        """Do what the members agree on."""
        control = now.control
        self.on_reconfiguration(now.epoch.number)
        if (
            self._holds is not Holds.TRAINED and self.link is not None
        ):  # of a reconfiguration that another rank has missed
            self.end_link(self.link)
        progress = self._exchange_progress(control, self._holds)
        if now.epoch.is_last and all(each.holds < Holds.TRAINED for each in progress):
            self._end_with_others()
            raise GroupBroken("the other replicas have not finished")
        if is_divided(progress):
            if self.is_in_loop:
                raise StateLost("the other replicas begin the program again, so this one does too")
            raise GroupBroken("a member has to begin its program again")
        agreed = agree(progress)
        for order in agreed.hand_overs:
            units = self.units[order.group]
            if order.sender == control.rank:
                for receiver in order.receivers:
                    with self._serving(now, receiver):
                        transport.send(control, receiver, units.result(), self.secret)
            elif control.rank in order.receivers:
                units.take(transport.receive(control, order.sender, self.secret))
        now.present = agreed.present
        now.takes_part = control.rank in agreed.present
        if control.rank == agreed.sender:
            self._give(now, agreed, progress)
        if control.rank in (*agreed.receivers, *agreed.far):
            assert agreed.sender is not None
            self._report(sender=now.epoch.slots[agreed.sender])
            if control.rank == agreed.linked:
                self._open_link(now, (agreed.sender, control.rank))
            if control.rank in agreed.with_digests:
                transport.send(control, agreed.sender, self.digests, self.secret)
            what = "the rest of the state" if control.rank in agreed.with_digests else "the state"
            what = "" if control.rank in agreed.far else what
            received = transport.receive(control, agreed.sender, self.secret, self.memory, what=what)
            place = progress[agreed.sender] if control.rank in agreed.receivers else None
            return ReconfigurationResult(has_joined=True, received=received, place=place)
        place = progress[control.rank] if self._holds is Holds.STORED and now.takes_part else None
        return ReconfigurationResult(has_joined=now.takes_part, place=place)

    def _give(self, now: Reconfiguration, agreed: Agreement, progress: Sequence[MemberProgress]) -> None:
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

    def _end_with_others(self) -> None:
        """End this process if the others have really finished. One that has failed with an exit code looks like that
        until its agent starts it again."""
        with self._changed:
            if TimeLimit(LAST_S).wait(functools.partial(self._changed.wait_for, lambda: not self._is_last)):
                return
        log.warning("the other replicas have finished the training, so this one ends")
        self._leaving.set()
        raise SystemExit(0)

    def _offer(self) -> PreCopy:
        if self.on_link is None or len(self.slots) < self.least:  # the members wait anyway
            return PreCopy.NONE
        return PreCopy.READY if self.link is None else PreCopy.SENDING

    def _exchange_progress(self, control: GlooGroup, holds: Holds) -> tuple[MemberProgress, ...]:
        batches, missed = self.participation.counts(self.step)
        mine = MemberProgress(
            holds=holds,
            can_give=self.can_give,
            step=self.step,
            is_in_loop=self.is_in_loop,
            is_far=self.is_far,
            compares_every=self.compares_every,
            precopy=self._offer() if holds is Holds.TRAINED else self.precopy,
            batches=batches,
            missed=missed,
            finished=tuple(units.finished for units in self.units),
        )
        due_s = time.monotonic() + SAY_AFTER_S

        def say_why() -> None:
            nonlocal due_s
            if time.monotonic() > due_s:
                due_s, why, store = time.monotonic() + SAY_EVERY_S, "they have not ended their step", self._met.store
                with contextlib.suppress(RuntimeError):  # the store is lost, which is reported elsewhere
                    why = store.get(_REFUSAL).decode() if store.check([_REFUSAL]) else why
                log.warning("this new replica waits for the state of the others: %s", why)

        return exchange(control, mine, say_why if holds in (Holds.NOTHING, Holds.INITIAL, Holds.STORED) else None)
