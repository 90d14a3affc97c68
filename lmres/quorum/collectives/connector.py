"""Follow the committed epochs, and connect each beside the training."""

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
from typing import NoReturn, Protocol

import torch.distributed as dist

from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.entry import EntryAgreement
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.threads import ReplicaThreads
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.epoch import STOPPED_S, HeldState, MemberProgress, has_lost, newcomers
from lmres.quorum.membership.heartbeat import is_alive
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.protocol.records import Epoch, EpochMember
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

CONNECT_S = 30.0
GROUP_S = CONNECT_S
"""How long a group of the program may take to connect."""
POLL_S = 0.02
RETRY_S = 0.5
NOT_FIT = 75
"""Exit code of a process that must not continue, because its state may differ from that of the others."""
RETURNS = 5
"""How often in a row a replica tries to come back with its state, if the others remove it each time."""
LEFT_OUT_S = 1.5
"""The agents get so long to name a frozen rank, before the exit of a healthy one looks like the cause."""


class Member(Protocol):
    """What the threads here ask of this process, and tell it (see ``Replicas``)."""

    least: int
    enters_every: int
    holds: HeldState
    local: GlooGroup | None

    @property
    def is_finishing(self) -> bool: ...

    def training_step(self) -> int | None: ...

    def on_epoch(self, epoch: Epoch) -> None: ...

    def on_connected(self, met: ConnectedEpoch) -> None: ...


class Connector:
    """Has three epochs: ``now``, whose groups the program uses; ``met``, which this process has entered last; and
    ``newest``, which is connected. At first all are an epoch of this process alone."""

    def __init__(
        self,
        member: Member,
        me: EpochMember,
        rank: int,
        *,
        epochs: Membership,
        open_store: Callable[[str], RunStore],
        threads: ReplicaThreads,
    ) -> None:
        self._member, self._me, self._rank = member, me, rank
        self._epochs, self.open_store, self._threads = epochs, open_store, threads
        self._stores: list[RunStore] = []
        self.now = self.met = self.newest = _alone(me)
        self._awaited = self.seen = 0
        """The number of the newest committed epoch."""
        self.is_last = False
        self.gives_up = ""
        """Why the program waits no longer (see ``within``)."""
        self.hands_over = False
        """Whether results or a state are on their way, which has time limits of its own."""
        self.has_left = False
        """Whether another rank of this replica has ended the program, and the replica is no member any more."""
        self.may_return = self.is_out = False
        """Whether this process keeps its state and joins again if it is removed, and whether it is removed now.
        Otherwise it ends, as agents expect."""
        self._returns_left = 0
        self._deserted: TimeLimit | None = None

    @property
    def slot(self) -> int:
        index = self.now.epoch.index(self._me.life)
        assert index is not None
        return self.now.epoch.slots[index]

    def go_aside(self) -> None:
        """Let the program's groups be those of an epoch of this process alone."""
        self.now = _alone(replace(self._me, slot=self.slot))

    def note_taking_part(self) -> None:
        self._returns_left, self._deserted = RETURNS if self.may_return else 0, None

    def awaits_stopped(self, progress: Sequence[MemberProgress]) -> bool:
        """Return whether the training must not begin again yet, because a replica that was removed may return with a
        later step. Meanwhile the program would overwrite its checkpoints with older ones."""
        if not self.may_return or any(each.holds is HeldState.TRAINED for each in progress):
            return False
        if not self._epochs.is_left_behind(max(each.step for each in progress), self.met.epoch):
            return False
        if self._deserted is None:
            self._deserted = TimeLimit(STOPPED_S, turn_s=CONNECT_S)
            log.warning("a stopped replica may have a newer state, so this one waits; end it to go on without it")
        return not self._deserted.is_over()

    def await_entry(self, limit_s: float) -> None:
        """Wait, at most so long, until the ranks have agreed on the step at which they enter the newest epoch."""

        def is_settled() -> bool:
            newest = self.newest
            if self.seen <= max(self._awaited, self.met.epoch.number) or self.is_last or self.is_out or self.gives_up:
                return True
            return newest.epoch.number >= self.seen and newest.entry is not None and newest.entry.is_settled

        with self._threads.changed:
            if not is_settled():
                gloo.as_wait(self._threads.changed.wait_for, is_settled, limit_s)
                self._awaited = self.seen

    @contextlib.contextmanager
    def within(self, limit_s: float | None, what: str) -> Iterator[None]:
        """Raise TimeoutError if the block still waits for other replicas after this time. ``what``: for whom."""
        if limit_s is None:
            yield
            return

        def give_up() -> None:
            with self._threads.changed:
                if timer.finished.is_set():
                    return
                self.gives_up = f"timed out after {limit_s:g} s of waiting for {what}"
                self._threads.changed.notify_all()
            if not self.hands_over:
                self.met.cut()

        timer = threading.Timer(limit_s, give_up)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            with self._threads.changed:
                timer.cancel()
                self.gives_up = ""

    def start(self, after: int) -> None:
        """Follow the epochs that are newer than ``after``."""
        self.seen = after
        threading.Thread(target=self._follow, name="lmres-enter", daemon=True).start()

    def stop(self, within_s: float) -> None:
        """End the threads, and wait for them this long after the time that a connection may take."""
        gloo.stop_connecting(self._threads.leave())
        for store in self._stores:
            store.close()
        self._threads.join(TimeLimit(CONNECT_S + within_s))

    def connect(
        self, now: ConnectedEpoch, name: str, create: Callable[..., GlooGroup], rank: int, size: int
    ) -> GlooGroup:
        """Connect in a thread, because it blocks if a member dies meanwhile."""
        made: list[GlooGroup | Exception] = []

        def work() -> None:
            try:
                result: GlooGroup | Exception = create(dist.PrefixStore(name, now.store), rank, size, GROUP_S)
            except RuntimeError as error:
                result = GroupBroken(str(error))  # its frames would keep the parts of the group
            with self._threads.changed:
                made.append(result)
                self._threads.changed.notify_all()

        def wait() -> None:  # a member comes only when its program needs the group
            while not made and not self.is_over(now):
                with self._threads.changed:
                    self._threads.changed.wait_for(lambda: made, POLL_S)
                if gloo.on_wait is not None:
                    gloo.on_wait()

        self._threads.start(work, "lmres-connect")
        gloo.as_wait(wait)
        if not made:
            raise GroupBroken("a member was lost while the group was connected")
        if isinstance(made[0], Exception):
            raise GroupBroken(str(made[0]))
        return made[0]

    def is_over(self, reconfiguration: ConnectedEpoch) -> bool:
        """Return whether a member has left this epoch."""
        return reconfiguration.control.is_broken or has_lost(reconfiguration.epoch, self.newest.epoch)

    def leave(self, reconfiguration: ConnectedEpoch) -> None:
        reconfiguration.leave()
        self._threads.start(reconfiguration.free, "lmres-free")

    def _follow(self) -> None:
        while True:
            epoch = self._epochs.next(self.seen)
            with self._threads.changed:
                self.seen, self.is_last = epoch.number, epoch.is_last
                self._threads.changed.notify_all()
            self._member.on_epoch(epoch)
            if self._threads.leaving.is_set() or (epoch.is_last and self._member.is_finishing):
                return
            if epoch.index(self._me.life) is None:
                self.has_left = self.slot in epoch.finished
                if self.has_left:  # this rank may still save its results, which needs no other replica
                    self.met.cut()
                    return
                self._returns_left -= not self.is_out
                if self._returns_left < 0:
                    self.end_unfit()
                with self._threads.changed:
                    self.is_out = True
                    self.met.cut()
                    self.newest.cut()
                continue
            self.is_out = False
            if len(epoch.members) >= self._member.least or epoch.is_last:
                self._threads.start(functools.partial(self._prepare, epoch), "lmres-prepare")

    def end_unfit(self) -> NoReturn:
        log.error("the other replicas continue without this one (slot %d), so this process ends", self.slot)
        if self._member.local is not None:
            time.sleep(LEFT_OUT_S)
        os._exit(NOT_FIT)

    def _prepare(self, epoch: Epoch) -> None:
        """Connect an epoch beside the training. If a member was lost, end the collectives that wait for it."""
        index = epoch.index(self._me.life)
        assert index is not None
        with self._threads.changed:
            if self._threads.leaving.is_set():
                return
            store, entries = (self.open_store(f"{epoch.number}/{name}/") for name in (self._rank, "entry"))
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
        entry = EntryAgreement(
            entries, ranks, self._threads.changed, self._member.training_step, self._member.enters_every
        )
        reconfiguration = ConnectedEpoch(epoch, store, control, tuple(range(len(epoch.members))), entry=entry)
        with self._threads.changed:
            if self.newest.epoch.number > epoch.number:
                self.leave(reconfiguration)
                return
            old, self.newest, met = self.newest, reconfiguration, self.met
            self._threads.changed.notify_all()
        if old is not met:  # so the program will never enter it
            self.leave(old)
        if has_lost(met.epoch, epoch):
            met.cut()
        self._member.on_connected(met)
        try:
            entry.agree()
        except RuntimeError as error:
            self._try_again(epoch, store, error)

    def _remove_unconnected(self, epoch: Epoch, store: RunStore) -> None:
        """Go on without the members that do not answer, if an epoch could not be entered. If all do, go on without a
        newcomer: the others were connected before.

        Of two replicas that do not reach each other, the first that asks here stays. One that reaches few others needs
        longer for that."""
        if self._member.holds is not HeldState.TRAINED or self.newest.epoch.number > epoch.number:
            return
        try:
            silent = [
                member
                for i, member in enumerate(epoch.members)
                if not (store.check([f"control/0/{i}"]) and is_alive(member.heartbeat(self._rank)))
            ]
        except RuntimeError as error:  # nobody is to blame if the store fails
            log.debug("epoch %d: the store does not tell which members are there: %s", epoch.number, error)
            return
        if all(member.life != self._me.life for member in silent):
            for member in silent or newcomers(epoch, self.met.epoch)[:1]:
                self._epochs.remove(member, "the others can not connect with it")

    def _try_again(self, epoch: Epoch, store: RunStore, error: RuntimeError, *, was_stopped: bool = False) -> None:
        """Ask for a new epoch, because this one could not be entered."""
        if self._threads.leaving.is_set():
            return
        if not (was_stopped or isinstance(error, dist.DistNetworkError)):  # else no member is to blame
            self._remove_unconnected(epoch, store)
        time.sleep(RETRY_S)
        if epoch.number == self.seen:
            log.warning("the replicas can not connect (epoch %d): %s; they try again", epoch.number, error)
            self._epochs.renew(epoch.number)


def _alone(me: EpochMember) -> ConnectedEpoch:
    place = dist.HashStore()
    return ConnectedEpoch(Epoch(number=0, members=(me,)), place, GlooGroup(place, 0, 1), (0,), takes_part=False)
