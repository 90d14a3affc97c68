"""The living replicas go on, whatever happens to one that joins."""

import contextlib
import itertools
import os
import struct
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest
import torch
import torch.distributed as dist

from lmres.drill.cluster import wait_until
from lmres.quorum.collectives import connector, transport
from lmres.quorum.collectives import replicas as replicas_module
from lmres.quorum.collectives.gloo import GlooGroup, abort_pending_connects
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.reconfigure import StepAgreement
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.states import JoiningQuorum
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.epoch import HeldState
from lmres.quorum.healing.receiver import HealReceiver
from lmres.quorum.healing.sender import HealSender
from tests.contract.quorum.members import Giving, Members
from tests.support.messages import mentions


@pytest.fixture
def has_ended(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Is set when a replica ends its process."""
    ended = threading.Event()

    def end(code: int) -> NoReturn:
        ended.set()
        sys.exit(code)

    monkeypatch.setattr(os, "_exit", end)
    return ended


def join(newcomer: QuorumSession) -> None:
    """Let a new replica join in a thread."""
    threading.Thread(target=newcomer.join, args=(JoiningQuorum(),), daemon=True).start()


def check_newcomer_is_removed(has_ended: threading.Event, state: Callable[[bool], object] = bool) -> None:
    """Check that a replica continues while a joining replica exits. ``state`` returns the donor's state."""
    with Members() as both:
        here, newcomer = both.create(0), both.create(1)
        here.set_program(Giving(state))
        here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
        join(newcomer)
        steps = itertools.count(1)

        def has_met() -> bool:
            here.on_step_boundary(next(steps))
            return here.epoch > 1

        wait_until("the replica has met the newcomer", has_met)
        assert here.slots == (0,)
        assert has_ended.wait(30)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_joining_replica_that_does_not_get_the_state_is_removed(
    monkeypatch: pytest.MonkeyPatch, has_ended: threading.Event
) -> None:
    """Some links drop only large packets. The joining replica is then alive, but would block the quorum forever."""

    def receive(*args: Any) -> NoReturn:
        has_ended.wait()
        sys.exit()

    monkeypatch.setattr(transport, "receive", receive)
    monkeypatch.setattr(transport, "STALL_TIMEOUT_S", 0.5)
    check_newcomer_is_removed(has_ended)


def test_a_joining_replica_that_can_not_connect_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example because a firewall lets only some ports through. After a death the others would wait for it."""
    monkeypatch.setattr(connector, "CONNECT_TIMEOUT_S", 0.5)
    with Members() as both:
        here, newcomer = both.create(0), both.create(1)
        here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
        joined = newcomer.membership.join().number
        assert here.membership.wait_for_epoch(joined).slots == (0,)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_joining_replica_that_hangs_is_removed(monkeypatch: pytest.MonkeyPatch, has_ended: threading.Event) -> None:
    """It has connected, but does not answer when the others ask after which step all enter the epoch."""

    class Hanging(StepAgreement):
        def agree(self) -> None:
            if self._get_step() is None:
                has_ended.wait()
            super().agree()

    monkeypatch.setattr(connector, "CONNECT_TIMEOUT_S", 0.5)
    with Members() as both:
        here, newcomer = both.create(0), both.create(1)
        here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
        monkeypatch.setattr(connector, "StepAgreement", Hanging)
        join(newcomer)
        assert has_ended.wait(30)
        wait_until("the others go on without it", lambda: here.membership.wait_for_epoch(0).slots == (0,))


def test_a_joining_replica_whose_threads_all_hang_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The joining replica agrees on the step and keeps sending heartbeats, but never enters the reconciliation."""
    monkeypatch.setattr(connector, "CONNECT_TIMEOUT_S", 1.0)
    monkeypatch.setattr(replicas_module, "CONNECT_TIMEOUT_S", 0.25)
    with Members() as both:
        here, newcomer = both.create(0), both.create(1)
        here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
        epochs = [newcomer.membership.join()]
        monkeypatch.setattr(newcomer.membership, "wait_for_epoch", lambda after: epochs.pop() if epochs else sys.exit())
        monkeypatch.setattr(newcomer, "training_step", lambda: None)
        with contextlib.suppress(SystemExit):
            newcomer.connector._watch_epochs()
        steps = itertools.count(1)
        wait_until("the meeting is over", lambda: here.on_step_boundary(next(steps)) or here.epoch > 1)
        assert here.slots == (0,)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_joining_replica_says_why_it_gets_no_state(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(replicas_module, "WARN_AFTER_S", 0.0)
    monkeypatch.setattr(replicas_module, "WARN_INTERVAL_S", 0.05)
    with Members() as both:
        here, newcomer = both.create(0), both.create(1)
        here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
        unprotected: Any = SimpleNamespace(is_protected=False, set_callbacks=print, disable=int, steps=0)
        sender, steps = HealSender(unprotected, here, unprotected, unprotected), itertools.count(1)
        sender.on_step_boundary(next(steps), unprotected)
        assert not caplog.messages, "no newcomer is there"
        join(newcomer)

        def has_said() -> bool:
            sender.on_step_boundary(next(steps), unprotected)
            return any(mentions(each, "waiting", "replica 0", "protection_off") for each in caplog.messages)

        wait_until("the newcomer's warning", has_said)
        assert sum(each.startswith("replica 0") for each in caplog.messages) == 1, "the other one says so once"


def test_the_others_do_not_wait_for_a_joining_replica_that_moves_its_loaders() -> None:
    """After a long training that takes minutes. Meanwhile another one may die or join."""
    is_over = threading.Event()

    def train() -> None:
        here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
        for step in itertools.count(1):
            here.on_step_boundary(step)
            if is_over.wait(0.01):
                return

    with Members() as both:
        here, newcomer = both.create(0), both.create(1)
        here.set_program(Giving(lambda far: "variables" if far else "state"))
        training = threading.Thread(target=train, daemon=True)
        training.start()
        wait_until("steps", lambda: here.step)
        assert newcomer.join(JoiningQuorum(is_in_loop=True, variables_only=True)) == "variables"
        number = here.epoch
        here.membership.renew(number)
        wait_until("a newer epoch", lambda: here.epoch > number)
        wait_until("the state", lambda: newcomer.catch_up(JoiningQuorum(is_in_loop=True), here.step) == "state")
        is_over.set()
        training.join()


def test_the_others_do_not_wait_for_a_joining_replica_with_several_ranks() -> None:
    """Each rank stays away from new epochs by itself, and they come back together."""
    trained, is_back = dict[int, QuorumSession](), threading.Event()
    both_ranks = threading.Barrier(2, timeout=30)

    def train(here: QuorumSession) -> None:
        for step in itertools.count(1):
            is_over = torch.tensor([float(is_back.wait(0.01))])  # both ranks must end at the same step
            here.ranks.run("allreduce", ([is_over],))
            if is_over:
                return
            here.on_step_boundary(step)

    def work(slot: int, rank: int) -> int:
        here = both.create(slot, rank)
        here.set_program(Giving(lambda far: ("variables" if far else "state", here.step)))
        if slot == 0:
            here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
            trained[rank] = here
            train(here)
            return here.step
        wait_until("steps", lambda: len(trained) == 2 and all(each.step for each in trained.values()))
        assert here.join(JoiningQuorum(is_in_loop=True, variables_only=True))[0] == "variables"
        for _ in range(2):
            number = max(each.epoch for each in trained.values())
            here.membership.renew(number)
            wait_until("a newer epoch", lambda: all(each.epoch > number for each in trained.values()))  # noqa: B023
        both_ranks.wait()  # a rank that catches up waits for the other, which must not wait for the trainers then
        kind, step = "variables", 0
        while kind == "variables":
            kind, step = here.catch_up(JoiningQuorum(is_in_loop=True), trained[rank].step)
        is_back.set()
        return step

    with Members(ranks=2) as both:
        steps = both.run(work)
    assert len(steps) == 4 and steps[1, 0] == steps[1, 1]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_member_that_can_not_give_its_state_goes_on(has_ended: threading.Event) -> None:
    """Otherwise the donor would exit, and so would the next donor of the joining replica."""

    def fail(far: bool) -> NoReturn:
        raise TypeError("can not be pickled")

    check_newcomer_is_removed(has_ended, state=fail)


def test_a_joining_replica_joins_if_the_agreed_step_is_over_already() -> None:
    """A rank that has just got the state proposes a step, and the others agree to any while they are in a
    reconfiguration."""
    with Members() as both:
        here, newcomer = both.create(0), both.create(1)
        here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
        join(newcomer)
        wait_until(
            "an agreed step",
            lambda: here.connector.newest.agreement and here.connector.newest.agreement._promised_step == 1,
        )
        steps = itertools.count(10)
        wait_until("the newcomer takes part", lambda: here.on_step_boundary(next(steps)) or here.slots == (0, 1), 30)


def test_epochs_that_are_never_entered_leave_nothing_open() -> None:
    """They come while a step takes long, and each has its own connections to the store."""
    with Members() as alone:
        here = alone.create(0)
        opened: list[RunStore] = []
        open_store = here.connector.open_store

        def note(prefix: str) -> RunStore:
            opened.append(open_store(prefix))
            return opened[-1]

        here.connector.open_store = note
        here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
        for _ in range(10):
            number = here.connector.newest.epoch.number
            here.membership.renew(number)
            wait_until("a newer epoch", lambda: here.connector.newest.epoch.number > number)  # noqa: B023
        wait_until("closed connections", lambda: sum(not each.is_closed for each in opened) <= 3)


def test_a_joining_replica_joins_if_only_one_rank_has_entered_an_epoch_before_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """That happens if two replicas come back at the same time, and rank 1 of another one is a little late."""
    may_agree = threading.Event()
    may_agree.set()

    class SlowEntry(StepAgreement):
        def agree(self) -> None:
            may_agree.wait()
            super().agree()

    monkeypatch.setattr(connector, "StepAgreement", SlowEntry)
    found, reached = dict[int, QuorumSession](), [0, 0]

    def work(slot: int, rank: int) -> int:
        here = both.create(slot, rank)
        here.set_program(Giving(lambda far: here.step))
        group, is_late = ProgramGroup(None, 2 * slot + rank, 4, replicas=here), False
        if slot == 0:
            found[rank] = here
            here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
            step = together = 0
        else:
            wait_until("steps of the other replica", lambda: min(reached) > 0)
            step, together = here.join(JoiningQuorum()), 1
        epoch = here.epoch
        while together < 3:
            group.allreduce([torch.ones(1)])
            step += 1
            if (slot, rank) == (0, 1) and not is_late:
                wait_until("rank 0 is ahead", lambda: reached[0] >= step)  # noqa: B023
                if found[0].epoch > found[1].epoch:
                    is_late = True
                    may_agree.clear()
                    here.membership.renew(found[0].epoch)
                    wait_until("a newer epoch", lambda: here.connector.newest.epoch.number > found[0].epoch)
            here.on_step_boundary(step)
            if is_late:
                may_agree.set()
            if slot == 0:
                reached[rank] = step
            together = (together + 1 if here.epoch == epoch else 1) if here.slots == (0, 1) else 0
            epoch = here.epoch
        return step

    with Members(ranks=2) as both:
        steps = both.run(work)
    assert sorted(steps) == [(0, 0), (0, 1), (1, 0), (1, 1)], "some ranks wait for ever"
    assert len(set(steps.values())) == 1


def test_replicas_of_several_ranks_wait_if_they_are_too_few() -> None:
    reached = [0, 0]

    def work(slot: int, rank: int) -> tuple[int, int]:
        here = both.create(slot, rank)
        here.set_program(Giving(lambda far: here.step))
        group = ProgramGroup(None, 2 * slot + rank, 4, replicas=here)
        if slot == 0:
            here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
            first = 0
        else:
            wait_until("steps of the other replica", lambda: min(reached) == 3)
            first = here.join(JoiningQuorum(min_replicas=2))
        alone = 0
        for step in range(first + 1, 7):
            alone += here.slots != (0, 1)
            group.allreduce([torch.ones(1)])
            if slot == 0:
                reached[rank] = step
                here.config = replace(here.config, min_replicas=1 if step < 3 else 2)
            here.on_step_boundary(step)
        return first, alone

    with Members(ranks=2) as both:
        assert both.run(work) == {(0, 0): (0, 3), (0, 1): (0, 3), (1, 0): (3, 0), (1, 1): (3, 0)}


def test_a_replica_that_comes_back_trains_only_with_min_replicas() -> None:
    with Members() as alone:
        here, asked = alone.create(0, min_replicas=2), []

        def note(step: int) -> NoReturn:
            asked.append(here.connector.min_replicas)
            sys.exit()

        here.rejoin = note  # type: ignore[method-assign]
        others: Any = SimpleNamespace(has_started=lambda: True, stored_snapshot=None, read_stored_timeline_id=int)
        with pytest.raises(SystemExit):
            HealReceiver(others, here, others, others).fetch_first_state()
    assert asked == [2]


def test_a_joining_replica_does_not_stay_away_from_an_epoch_that_its_program_has_entered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The program enters it just before the thread looks that would have entered it otherwise. The others do not meet
    there twice."""
    with Members() as both:
        newcomer = both.create(0)
        old, newcomer.state = newcomer.connector.entered, JoiningQuorum()
        stayed_away: list[bool] = []
        monkeypatch.setattr(newcomer.connector, "skip_newest", lambda: stayed_away.append(True))

        def enter(seconds: float) -> bool:
            newcomer.connector.entered = replace(old)
            return False

        monkeypatch.setattr(
            newcomer.threads, "stopping", SimpleNamespace(wait=enter, set=lambda: None, is_set=lambda: True)
        )
        newcomer._reconfigure_in_background(old)
        assert stayed_away == []
        monkeypatch.undo()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_process_that_ends_does_not_wait_for_a_dead_member() -> None:
    """The member has published its address, and has died before it connected."""
    first, second = dist.HashStore(), dist.HashStore()
    with ThreadPoolExecutor(2) as pool:
        groups = list(pool.map(lambda rank: GlooGroup(first, rank, 2), range(2)))
    published = bytearray(first.get("0/1"))
    (length,) = struct.unpack_from("<Q", published)
    struct.pack_into(">H", published, length + 18, 65535)  # of two members, the one with the higher port connects
    second.set("0/1", bytes(published))
    waiting = threading.Thread(target=GlooGroup, args=(second, 0, 2, 120.0), daemon=True)
    waiting.start()
    wait_until("the group waits", lambda: second.check(["0/0"]))
    assert waiting.is_alive()
    abort_pending_connects([waiting])
    waiting.join(60.0)
    assert not waiting.is_alive()
    for group in groups:
        group.abort_and_wait()
