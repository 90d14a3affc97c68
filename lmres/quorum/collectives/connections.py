"""Follow the committed epochs, and connect each one beside the training."""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from datetime import timedelta
from typing import NoReturn, Protocol

import torch.distributed as dist

from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.entry import Entry
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.nccl import NcclGroup, NcclUse
from lmres.quorum.collectives.reconfigure import Reconfiguration
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.units import Units
from lmres.quorum.epoch import Epoch, Holds, Replica, has_lost, leavers, newcomers
from lmres.quorum.membership.heartbeat import is_alive

log = logging.getLogger("lmres")

CONNECT_S = 30.0
GROUP_S = CONNECT_S
"""How long a group of the program may take to connect."""
POLL_S = 0.02
RETRY_S = 0.5
LAST_S = 5.0
NOT_FIT = 75
"""Exit code of a process that must not continue, because its state may differ from that of the others."""


class EpochSource(Protocol):
    """Where this process learns of epochs. Any thread may call it. ``is_new``: this replica does not take part yet."""

    is_new: bool

    def next(self, after: int) -> Epoch:
        """Wait for an epoch newer than ``after``, and return the newest."""

    def renew(self, number: int) -> None:
        """Ask for a new epoch with the same members, unless there is one already."""

    def remove(self, replica: Replica, reason: str) -> None:
        """Ask for a new epoch without this member."""

    def leave(self, *, has_finished: bool) -> None:
        """End this replica's part. It learns of no more epochs."""


class Connections(ABC):
    """``me``: this replica. ``rank``: the place of this process within it. ``local``: a group of its processes, None if
    it has only one. ``open_store`` returns a store for the groups of an epoch, in which all keys begin with a prefix.
    """

    def __init__(
        self,
        me: Replica,
        epochs: EpochSource,
        open_store: Callable[[str], RunStore],
        *,
        rank: int,
        local: GlooGroup | None,
    ) -> None:
        self.me, self.rank, self.local = me, rank, local
        self.least = 1
        """The number of members without which training waits."""
        self.enters_every = 1
        """Newcomers enter only after so many steps."""
        self.nccl: NcclUse | None = None
        """Set if the tensors of GPUs are reduced with NCCL."""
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
        self._until_s = math.inf
        self._leaving = threading.Event()
        self._threads: list[threading.Thread] = []
        self._stores: list[RunStore] = []
        self._link: tuple[GlooGroup, str] | None = None

    @property
    def slot(self) -> int:
        """The slot of this replica."""
        index = self._now.epoch.index(self.me.life)
        assert index is not None
        return self._now.epoch.slots[index]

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
        """Connect two members of a meeting, given by their index. Raises GroupBroken."""
        rank = pair.index(now.control.rank)
        link = self._connect(now, "link", GlooGroup, rank, 2)
        with self._changed:
            self._link = link, now.epoch.members[pair[1 - rank]].life
        return link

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
        end_s = time.monotonic() + CONNECT_S + LAST_S
        for thread in threads:
            thread.join(max(0.0, end_s - time.monotonic()))

    def _is_over(self, meeting: Reconfiguration) -> bool:
        """Return whether a member has left this epoch."""
        return meeting.control.is_broken or has_lost(meeting.epoch, self._newest.epoch)

    def _leave(self, meeting: Reconfiguration) -> None:
        meeting.leave()
        self.start_thread(meeting.free, "lmres-free")

    def _follow(self) -> None:
        while True:
            epoch = self._epochs.next(self._seen)
            with self._changed:
                self._seen, self._is_last = epoch.number, epoch.is_last
                self._changed.notify_all()
            self._cut_link(unless_in=epoch)
            if self._leaving.is_set() or (epoch.is_last and self._until_s < math.inf):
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
        os._exit(NOT_FIT)

    def start_thread(self, work: Callable[[], None], name: str) -> None:
        """Run ``work`` in a thread that ends before this process does."""
        with self._changed:
            if not self._leaving.is_set():
                thread = threading.Thread(target=work, name=name, daemon=True)
                thread.start()
                self._threads = [*(each for each in self._threads if each.is_alive()), thread]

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
        try:
            control = GlooGroup(dist.PrefixStore("control", store), index, len(epoch.members), CONNECT_S)
        except RuntimeError as error:
            self._try_again(epoch, store, error)
            store.close()
            entries.close()
            return
        store.set_timeout(gloo.FOREVER)  # a member may still compute when another one needs a group of the program
        ranks = sum(len(member.pulses) for member in epoch.members)
        entry = Entry(entries, ranks, self._changed, self._training_step, self.enters_every)
        meeting = Reconfiguration(epoch, store, control, tuple(range(len(epoch.members))), entry=entry)
        with self._changed:
            if self._newest.epoch.number > epoch.number:
                self._leave(meeting)
                return
            old, self._newest, met = self._newest, meeting, self._met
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

    def connected(self, units: Units) -> GlooGroup:
        """Return the group in which the collectives of ``units`` run now. Raises GroupBroken if the epoch has ended."""
        now = self._now
        if units.group not in now.groups:
            lives = [now.epoch.members[i].life for i in now.present]
            create: Callable[..., GlooGroup] = GlooGroup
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

        self.start_thread(connect, "lmres-connect")
        with self._changed:
            while not made and not self._is_over(now):
                self._changed.wait(POLL_S)
        if not made:
            raise GroupBroken("a member was lost while the group was connected")
        if isinstance(made[0], Exception):
            raise GroupBroken(str(made[0]))
        return made[0]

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
        log.info("this replica leaves the training between two steps, because its node is drained")
        with self._changed:
            self._leaving.set()
        if self.local is not None:  # the whole replica leaves as soon as one of its ranks does
            with contextlib.suppress(GroupBroken):
                self.local.wait([self.local.start("barrier")], time.monotonic() + CONNECT_S)
        self._epochs.leave(has_finished=False)
        threading.Event().wait()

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
                if not (store.check([f"control/0/{i}"]) and is_alive(member.pulse(self.rank)))
            ]
        except RuntimeError as error:  # nobody is to blame if the store fails
            log.debug("epoch %d: the store does not tell which members are there: %s", epoch.number, error)
            return
        if all(member.life != self.me.life for member in silent):
            for member in silent or newcomers(epoch, self._met.epoch)[:1]:
                self._epochs.remove(member, "the others can not connect with it")

    def _try_again(self, epoch: Epoch, store: RunStore, error: RuntimeError) -> None:
        """Ask for a new epoch, because this one could not be entered."""
        if self._leaving.is_set():
            return
        if not isinstance(error, dist.DistNetworkError):  # else the store is to blame
            self._remove_unconnected(epoch, store)
        time.sleep(RETRY_S)
        if epoch.number == self._seen:
            log.warning("the replicas can not connect (epoch %d): %s; they try again", epoch.number, error)
            self._epochs.renew(epoch.number)

    @abstractmethod
    def _training_step(self) -> int | None:
        """Return how many steps this process has made, None if it does not train now."""

    @abstractmethod
    def _stand_in(self, met: Reconfiguration) -> None:
        """Leave ``met`` for the program if it is over and the program does not come."""
