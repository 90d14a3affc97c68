"""Follow the committed epochs, and connect each beside the training."""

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
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.reconfigure import ConnectedEpoch, EntryAgreement
from lmres.quorum.collectives.states import Entering, Finishing, ReplicaRules, ReplicaState, Skipping
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.epoch import STOPPED_S, has_lost, newcomers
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
RENEW_S = 1.0
"""A process that waits so long for a newer epoch asks for one."""
LAST_S = 5.0
"""How long the members wait for each other at the end of the training."""
NOT_FIT = 75
"""Exit code of a process that must not continue, because its state may differ from that of the others."""
RETURNS = 5
"""How often in a row a replica tries to come back with its state, if the others remove it each time."""
LEFT_OUT_S = 1.5
"""The agents get so long to name a frozen rank, before the exit of a healthy one looks like the cause."""


class Outdated(RuntimeError):
    """The others have gone on without this replica, or another one has a newer state."""


class LaneMember(Protocol):
    """What the connector's threads ask of ``Replicas``, which documents the methods."""

    state: ReplicaState

    def training_step(self) -> int | None: ...
    def on_connected(self, met: ConnectedEpoch) -> None: ...


class ReplicaThreads:
    """The threads of one process that work beside the training. ``changed`` guards what they share with the training,
    and is notified of each change. Once ``leaving`` is set, no thread starts."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.leaving = threading.Event()
        self.started: list[threading.Thread] = []

    def start(self, work: Callable[[], None], name: str) -> None:
        """Run ``work`` in a thread that ends before this process does."""
        with self.changed:
            if not self.leaving.is_set():
                thread = threading.Thread(target=work, name=name, daemon=True)
                thread.start()
                running = [other for other in self.started if other.is_alive()]
                self.started = [*running, thread]

    def leave(self) -> None:
        with self.changed:
            self.leaving.set()


class WaitDeadline:
    """The program's own timeout for its waits for other replicas. ``cut`` ends the collectives that wait. Once the time
    is over, ``reason`` has the text of the TimeoutError; ``changed`` guards it."""

    def __init__(self, changed: threading.Condition, cut: Callable[[], None]) -> None:
        self._changed = changed
        self._cut = cut
        self.reason = ""
        self._spares = False

    def spare(self, is_transferring: bool) -> None:
        """Cut nothing while results or a state are on their way, which has time limits of its own."""
        self._spares = is_transferring

    @contextlib.contextmanager
    def within(self, limit_s: float | None, what: str) -> Iterator[None]:
        """Raise TimeoutError if the block still waits for other replicas after this time. ``what``: for whom."""
        if limit_s is None:
            yield
            return

        def expire() -> None:
            with self._changed:
                if timer.finished.is_set():
                    return
                self.reason = f"timed out after {limit_s:g} s of waiting for {what}"
                self._changed.notify_all()
            if not self._spares:
                self._cut()

        timer = threading.Timer(limit_s, expire)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            with self._changed:
                timer.cancel()
                self.reason = ""


class Connector:
    """The epochs of one process. A committed epoch is connected, then entered, and then used by the program.

    Attributes:
        seen: The number of the newest committed epoch.
        is_last: A replica had finished the training when that epoch was committed.
        is_out: That epoch does not have this process, which keeps its state and joins again.
        newest: The newest connected epoch. At first it is one of this process alone, as ``met`` and ``now`` are.
        met: The epoch that this process has entered last.
        now: The epoch whose groups the program uses.
        is_expected: The program will enter the next epoch, so this newcomer passes no more.
    """

    def __init__(
        self, member: LaneMember, membership: Membership, rules: ReplicaRules, open_store: Callable[[str], RunStore]
    ) -> None:
        self._member = member
        self.membership = membership
        self.rules = rules
        self.open_store = open_store
        self.threads = ReplicaThreads()
        solo_epoch = _alone(membership.me)
        self.now = solo_epoch
        self.met = solo_epoch
        self.newest = solo_epoch
        self.deadline = WaitDeadline(self.threads.changed, lambda: self.met.cut())  # noqa: PLW0108
        self.seen = 0
        self._awaited = 0
        self._returns_left = 0
        self.is_last = False
        self.is_out = False
        self.is_expected = False
        self._has_left = False
        """Whether another rank of this replica has ended the program, and the replica is no member any more."""
        self._passed: list[ConnectedEpoch] = []
        """Epochs in which this process did not take part. Their members need its connections."""
        self._stores: list[RunStore] = []
        self._deserted: TimeLimit | None = None

    @property
    def slot(self) -> int:
        return self.now.epoch.members[self.now.control.rank].slot

    @property
    def least(self) -> int:
        """The number of members that an epoch needs to be connected."""
        state = self._member.state
        if isinstance(state, Entering) and state.least:
            return state.least
        return self.rules.least

    def start(self, after: int) -> None:
        """Follow the epochs that are newer than ``after``."""
        self.seen = after
        threading.Thread(target=self._follow, name="lmres-enter", daemon=True).start()

    def stop(self) -> None:
        """End the threads, and wait for them a little longer than a connection may take."""
        self.threads.leave()
        gloo.stop_connecting(self.threads.started)
        for store in self._stores:
            store.close()

        limit = TimeLimit(CONNECT_S + LAST_S)
        for thread in self.threads.started:
            while thread.is_alive() and not limit.is_over():
                thread.join(limit.next_turn_s())

    def close(self) -> None:
        """Free all groups. Call ``stop`` before."""
        for connected in (*self._passed, self.now, self.met, self.newest):
            connected.leave()
            connected.free()

    # -- from one epoch to the next ------------------------------------------------------------------------------------

    def await_entry(self, limit_s: float) -> None:
        """Wait, at most so long, until the ranks have agreed on the step at which they enter the newest epoch."""

        def is_settled() -> bool:
            newest = self.newest
            was_handled = self.seen <= max(self._awaited, self.met.epoch.number)
            if was_handled or self.is_last or self.is_out or self.deadline.reason:
                return True
            return newest.epoch.number >= self.seen and newest.entry is not None and newest.entry.is_settled

        with self.threads.changed:
            if not is_settled():
                gloo.as_wait(self.threads.changed.wait_for, is_settled, limit_s)
                self._awaited = self.seen

    def enter_newer(self, after: int, meanwhile: Callable[[], None]) -> None:
        """Leave ``met``, wait until a newer epoch than ``after`` is connected, and make that ``met``.

        Raises:
            TimeoutError: The program's deadline is over, or it has ended and the others have too.
            Outdated: The others have removed this process, which has the training state.
            SystemExit: The others have finished the training without this newcomer.
        """
        if self.met.takes_part:
            self._leave(self.met)
        else:
            self._passed.append(self.met)

        condition = self.threads.changed
        while True:
            if isinstance(self._member.state, Skipping) and self.is_out:
                self.membership.join()

            with condition:
                condition.wait_for(lambda: self.deadline.reason or self.newest.epoch.number > after, RENEW_S)
                state = self._member.state
                if self.deadline.reason:
                    raise TimeoutError(self.deadline.reason)
                if self.is_out and not isinstance(state, Entering):
                    raise Outdated("this replica was removed from the quorum, and the others continued without it")
                if self.newest.epoch.number > after:
                    self.met = self.newest
                    return

            if gloo.on_wait is not None:
                gloo.on_wait()
            if isinstance(state, Finishing) and (self.is_last or state.limit.is_over()):
                raise TimeoutError("the other replicas have already finished")
            if self._has_left:
                self._end_unfit()
            if self.is_last and isinstance(state, Entering) and not isinstance(state, Skipping):
                self.end_with_others()
            if self.seen <= after:
                self.membership.renew(after)
            meanwhile()

    def pass_newest(self) -> bool:
        """Enter the newest epoch without taking part. Return False instead if its members wait for this newcomer."""
        with self.threads.changed:
            if self.is_expected:
                return False
            self._passed.append(self.met)
            self.met = self.newest
        self.met.takes_part = False
        return True

    def use_met(self) -> None:
        """Let the program use the groups of the epoch that was entered last."""
        self.now = self.met
        while self._passed:
            self._leave(self._passed.pop())

    def step_aside(self) -> None:
        """Leave the other members, and let the program use the groups of an epoch of this process alone."""
        self._leave(self.met)
        self.met.takes_part = False
        self.now = _alone(replace(self.membership.me, slot=self.slot))
        self._passed.append(self.now)

    def note_taking_part(self, step: int) -> None:
        """Note that the members of ``met`` train on from this step. The first of them writes that to the store."""
        self._returns_left = RETURNS if self.rules.may_return else 0
        self._deserted = None
        if self.met.control.rank == self.met.present[0]:
            heartbeats = [self.met.epoch.members[i].heartbeat(self.membership.rank) for i in self.met.present]
            self.threads.start(functools.partial(self.membership.note_holders, heartbeats, step), "lmres-holders")

    def awaits_stopped(self, step: int) -> bool:
        """Return whether the training must not begin again at this step yet, because a replica that was removed may
        return with a later one. Meanwhile the program would overwrite its checkpoints with older ones."""
        if not self.rules.may_return or not self.membership.is_left_behind(step, self.met.epoch):
            return False
        if self._deserted is None:
            self._deserted = TimeLimit(STOPPED_S, turn_s=CONNECT_S)
            log.warning(
                "a stopped replica may have a newer state, so this replica is waiting for it; resume the stopped"
                " process, or kill it to continue without it"
            )
        return not self._deserted.is_over()

    def end_with_others(self) -> None:
        """Raise SystemExit if the others have really finished. One that has failed with an exit code looks like that
        until its agent starts it again."""
        wait_for_restart = functools.partial(self.threads.changed.wait_for, lambda: not self.is_last)
        with self.threads.changed:
            if TimeLimit(LAST_S).wait(wait_for_restart):
                return
        log.warning("the other replicas have finished the training; exiting")
        self.threads.leave()
        raise SystemExit(0)

    # -- connecting ----------------------------------------------------------------------------------------------------

    def connect(
        self, now: ConnectedEpoch, name: str, members: Sequence[int], create: Callable[..., GlooGroup] = GlooGroup
    ) -> GlooGroup:
        """Return a new group of these members of an epoch, which are given by their index. Raises GroupBroken.

        A thread connects it, because that blocks if a member dies meanwhile."""
        rank = members.index(now.control.rank)
        size = len(members)
        results: list[GlooGroup | Exception] = []

        def connect_group() -> None:
            try:
                result: GlooGroup | Exception = create(dist.PrefixStore(name, now.store), rank, size, GROUP_S)
            except RuntimeError as error:
                result = GroupBroken(str(error))  # its frames would keep the parts of the group
            with self.threads.changed:
                results.append(result)
                self.threads.changed.notify_all()

        def wait_for_group() -> None:  # a member comes only when its program needs the group
            while not results and not self.is_over(now):
                with self.threads.changed:
                    self.threads.changed.wait_for(lambda: results, POLL_S)
                if gloo.on_wait is not None:
                    gloo.on_wait()

        self.threads.start(connect_group, "lmres-connect")
        gloo.as_wait(wait_for_group)

        if not results:
            raise GroupBroken("a replica left the quorum while the process group was connecting")
        (outcome,) = results
        if isinstance(outcome, Exception):
            raise GroupBroken(str(outcome))
        return outcome

    def is_over(self, connected: ConnectedEpoch) -> bool:
        """Return whether a member has left this epoch."""
        return connected.control.is_broken or has_lost(connected.epoch, self.newest.epoch)

    def _leave(self, connected: ConnectedEpoch) -> None:
        connected.leave()
        self.threads.start(connected.free, "lmres-free")

    def _follow(self) -> None:
        while True:
            epoch = self.membership.next(self.seen)
            is_last = epoch.is_last
            with self.threads.changed:
                self.seen = epoch.number
                self.is_last = is_last
                self.threads.changed.notify_all()
            if self.threads.leaving.is_set() or (is_last and isinstance(self._member.state, Finishing)):
                return

            is_member = epoch.index(self.membership.me.life) is not None
            if not is_member:
                self._has_left = self.slot in epoch.finished
                if self._has_left:  # this rank may still save its results, which needs no other replica
                    self.met.cut()
                    return
                self._on_evicted()
                continue

            self.is_out = False
            if len(epoch.members) >= self.least or is_last:
                self.threads.start(functools.partial(self._prepare, epoch), "lmres-prepare")

    def _on_evicted(self) -> None:
        """Abort the collectives so that this process can rejoin, or exit if it has no attempts left."""
        if not self.is_out:
            self._returns_left -= 1
        if self._returns_left < 0:
            self._end_unfit()
        with self.threads.changed:
            self.is_out = True
            self.met.cut()
            self.newest.cut()

    def _end_unfit(self) -> NoReturn:
        log.error("this replica (slot %d) is no longer in the quorum, which continues without it; exiting", self.slot)
        has_several_ranks = len(self.membership.me.pulses) > 1
        if has_several_ranks:
            time.sleep(LEFT_OUT_S)
        os._exit(NOT_FIT)

    def _prepare(self, epoch: Epoch) -> None:
        """Connect an epoch beside the training. If a member was lost, end the collectives that wait for it."""
        index = epoch.index(self.membership.me.life)
        assert index is not None
        with self.threads.changed:
            if self.threads.leaving.is_set():
                return
            store = self.open_store(f"{epoch.number}/{self.membership.rank}/")
            agreement_store = self.open_store(f"{epoch.number}/entry/")
            self._stores = [other for other in self._stores if not other.is_closed] + [store, agreement_store]
        store.set_timeout(timedelta(seconds=CONNECT_S))
        # The other ranks of a replica may connect later.
        agreement_store.set_timeout(timedelta(seconds=2 * CONNECT_S))

        with TimeLimit(math.inf).running() as timer:
            try:
                control = GlooGroup(dist.PrefixStore("control", store), index, len(epoch.members), CONNECT_S)
            except RuntimeError as error:  # gloo's own timeouts go on while the job is stopped
                was_stopped = timer.missed_s() > CONNECT_S / 10
                self._try_again(epoch, store, error, was_stopped=was_stopped)
                store.close()
                agreement_store.close()
                return
        store.set_timeout(gloo.FOREVER)  # a member may still compute when another one needs a group of the program

        num_ranks = sum(len(member.pulses) for member in epoch.members)
        agreement = EntryAgreement(
            agreement_store, num_ranks, self.threads.changed, self._member.training_step, self.rules.enters_every
        )
        all_members = tuple(range(len(epoch.members)))
        connected = ConnectedEpoch(epoch, store, control, all_members, entry=agreement)
        with self.threads.changed:
            if self.newest.epoch.number > epoch.number:
                self._leave(connected)
                return
            superseded = self.newest
            entered = self.met
            self.newest = connected
            self.threads.changed.notify_all()

        if superseded is not entered:  # so the program will never enter it
            self._leave(superseded)
        if has_lost(entered.epoch, epoch):
            entered.cut()
        self._member.on_connected(entered)

        try:
            agreement.agree()
        except RuntimeError as error:
            self._try_again(epoch, store, error)

    def _remove_unconnected(self, epoch: Epoch, store: RunStore) -> None:
        """Go on without the members that do not answer, if an epoch could not be entered. If all do, go on without a
        newcomer: the others were connected before.

        Of two replicas that do not reach each other, the first that asks here stays. One that reaches few others needs
        longer for that."""
        if isinstance(self._member.state, Entering) or self.newest.epoch.number > epoch.number:
            return

        unreachable = []
        try:
            for index, member in enumerate(epoch.members):
                has_published_address = store.check([f"control/0/{index}"])
                if not has_published_address or not is_alive(member.heartbeat(self.membership.rank)):
                    unreachable.append(member)
        except RuntimeError as error:  # no member is to blame if the store fails
            log.debug("failed to check which replicas reached membership epoch %d: %s", epoch.number, error)
            return
        if any(member.life == self.membership.me.life for member in unreachable):
            return

        to_evict = unreachable or newcomers(epoch, self.met.epoch)[:1]
        for member in to_evict:
            self.membership.remove(member, "the other replicas cannot connect to it")

    def _try_again(self, epoch: Epoch, store: RunStore, error: RuntimeError, *, was_stopped: bool = False) -> None:
        """Ask for a new epoch, because this one could not be entered."""
        if self.threads.leaving.is_set():
            return
        if not (was_stopped or isinstance(error, dist.DistNetworkError)):  # else no member is to blame
            self._remove_unconnected(epoch, store)
        time.sleep(RETRY_S)
        if epoch.number == self.seen:
            log.warning("the replicas failed to connect (membership epoch %d): %s; retrying", epoch.number, error)
            self.membership.renew(epoch.number)


def _alone(me: EpochMember) -> ConnectedEpoch:
    store = dist.HashStore()
    return ConnectedEpoch(Epoch(number=0, members=(me,)), store, GlooGroup(store, 0, 1), (0,), takes_part=False)
