"""The rules of an etcd cluster where they differ from those of the store process. About two in five seeds have one.

Played are its three members, the way to them and the lease of the run's keys; the contents are the same engine.

- Each agent talks to one member. After an error, or no answer in time, it talks to the next one.
- Without a leader requests fail at once, and have no effect.
- A leader may be lost while a commit is under way. The writer gets an error, and the next leader has the write or not.
- A member that is stopped passes on what it has received when it goes on, long after the client gave up.
- The run's keys are deleted when no agent has renewed their lease for ``KEEP_MS``. Without a leader no lease ends, and
  a new leader gives each its full time again.

Only one member is down at a time: more is not survived (``docs/guarantees.md``).
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from lmres.store.api import DeletePrefix, Put, Txn, TxnResult

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

HOSTS = ("n0", "n1", "n2")
MEMBERS = len(HOSTS)
KEEP_MS = 20_000
"""As the shipped time, it is longer than any outage that agents survive. Only a suspended job may exceed it."""
RENEWALS = 4


@dataclass(slots=True, eq=False)
class Proposal:
    """A request on its way through the cluster. ``member``: the one that got it."""

    txn: Txn
    who: Process
    member: int
    answer: Callable[[TxnResult], None]
    fail: Callable[[], None]


@dataclass(slots=True)
class Cluster:
    """``down``: until when a member is gone or stopped. ``trap``: the leader is lost in the next commit of a record.

    ``sights``: what has happened, for ``test_reach``. ``held_up_ms``: until when a member was stopped last, or will be.
    """

    world: World
    on: bool
    chance: random.Random
    leader: int = 0
    down: dict[int, int] = field(default_factory=dict)
    stopped: set[int] = field(default_factory=set)
    trap: bool = False
    sights: set[str] = field(default_factory=set)
    has_forgotten_agents: bool = False
    """The lease has ended while agents were alive."""
    held_up_ms: int = -1_000_000
    _under_way: list[Proposal] = field(default_factory=list)
    _turns: dict[str, int] = field(default_factory=dict)
    _renewed_ms: int | None = None

    @staticmethod
    def of(world: World) -> Cluster:
        chance = random.Random(f"cluster of {world.seed}")
        return Cluster(world=world, on=chance.random() < 0.4 and world.scenario.theme != "large", chance=chance)

    # -- requests -----------------------------------------------------------------------------------------------------

    def member_of(self, who: Process) -> int:
        return (zlib.crc32(who.name.encode()) + self._turns.get(who.name, 0)) % MEMBERS

    def turn(self, who: Process) -> None:
        """The client has had an error, so it uses the next member from now on."""
        self._turns[who.name] = self._turns.get(who.name, 0) + 1

    def hears(self, who: Process) -> bool:
        """Whether its member can tell it of changes."""
        return self.member_of(who) not in self.down

    def arrive(self, txn: Txn, who: Process, answer: Callable[[TxnResult], None], fail: Callable[[], None]) -> None:
        """A request has come to the client's member. Connecting has no effect, so one that has gone costs nothing."""
        while self.member_of(who) in self.down and self.member_of(who) not in self.stopped:
            self.turn(who)
        proposal = Proposal(txn=txn, who=who, member=self.member_of(who), answer=answer, fail=fail)
        self._propose(proposal)

    def _propose(self, proposal: Proposal) -> None:
        world, chance = self.world, self.chance
        if proposal.member in self.stopped:
            self.sights.add("passed on late")
            delay_ms = self.down[proposal.member] - world.now_ms + chance.randint(1, 20)
            world.after(delay_ms, lambda: self._propose(proposal))
            return
        if world.now_ms <= world.frozen_until_ms:
            self.sights.add("no leader")
            world.after(chance.randint(1, 10), proposal.fail)
            return
        self._under_way.append(proposal)
        world.after(chance.randint(1, 4), lambda: self._commit(proposal))
        if self.trap and not self.down and self._is_record(proposal.txn):
            self.trap = False
            self.lose(self.leader)

    def _is_record(self, txn: Txn) -> bool:
        """Whether it writes more than a heartbeat."""
        return any(isinstance(op, Put) and not op.key.startswith(self.world.keys.leases) for op in txn.success)

    def _commit(self, proposal: Proposal) -> None:
        if proposal in self._under_way:
            self._under_way.remove(proposal)
            result = self.world.apply(proposal.txn, proposal.who)
            self.world.after(self.chance.randint(1, 3), lambda: proposal.answer(result))

    # -- members ------------------------------------------------------------------------------------------------------

    def lose(self, member: int, *, stopped_ms: int = 0) -> None:
        """A member has gone, and another one takes its place after a while; or it is stopped for some time."""
        if not self.on or self.down or self.world.calm:
            return
        self.world.log(f"FAULT member {member} is {f'stopped for {stopped_ms} ms' if stopped_ms else 'lost'}")
        lasts_ms = stopped_ms or self.chance.choice((1_000, 4_000, 12_000))
        self.down[member] = self.world.now_ms + lasts_ms
        if stopped_ms:
            self.stopped.add(member)
            self.held_up_ms = self.down[member]
        self.world.after(lasts_ms, lambda: self._back(member))
        if member == self.leader:
            self._elect()
            return
        for proposal in [p for p in self._under_way if p.member == member]:
            self._answer_is_lost(proposal)

    def _back(self, member: int) -> None:
        self.down.pop(member, None)
        self.stopped.discard(member)

    def _answer_is_lost(self, proposal: Proposal) -> None:
        """The others have the write."""
        proposal.answer = lambda _: None
        self._fail(proposal)

    def _fail(self, proposal: Proposal) -> None:
        """The client gets an error, or nothing if its member is stopped."""
        if proposal.member not in self.stopped:
            self.world.after(self.chance.randint(1, 5), proposal.fail)

    def _elect(self) -> None:
        """The next leader has what was under way, or not; it takes effect before all that comes later."""
        pending, self._under_way = self._under_way, []
        self.leader = self.chance.choice([m for m in range(MEMBERS) if m not in self.down])
        self.world.freeze(self.chance.choice((300, 1_000, 2_500, 4_000)))
        for proposal in pending:
            self._fail(proposal)
            has_it, kind = self.chance.random() < 0.5, "record" if self._is_record(proposal.txn) else "heartbeat"
            self.world.log(f"{proposal.who.name} does not know of its {kind}, which the next leader {_has(has_it)}")
            self.sights.add(f"unknown {kind} {_has(has_it)}")
            if has_it:
                self._is_in_the_log(proposal)

    def _is_in_the_log(self, proposal: Proposal) -> None:
        def applied() -> None:
            self.world.apply(proposal.txn, proposal.who)

        self.world.after(self.world.frozen_until_ms - self.world.now_ms, applied)

    def host_crashed(self, host: str) -> None:
        """The first three hosts have a member each."""
        if host in HOSTS:
            self.lose(HOSTS.index(host))

    # -- the lease of the run's keys ----------------------------------------------------------------------------------

    def wrote(self) -> None:
        """An agent has written: it renews the lease, or takes a new one if there is none."""
        now_ms = self.world.now_ms
        if self._renewed_ms is None:
            self._renewed_ms = now_ms
            self.world.after(KEEP_MS, self._end_lease)
        elif now_ms - self._renewed_ms >= KEEP_MS // RENEWALS:
            self._renewed_ms = now_ms

    def _end_lease(self) -> None:
        world = self.world
        led_ms = max((until_ms for _, until_ms in world.freezes), default=0)
        left_ms = max(self._renewed_ms or 0, led_ms) + KEEP_MS - world.now_ms
        if left_ms > 0:
            world.after(left_ms, self._end_lease)
            return
        self._renewed_ms = None
        self.sights.add("lease over")
        self.has_forgotten_agents |= any(process.alive for process in world.processes)
        world.log("the lease of the run's keys is over")
        world.engine.apply(Txn(success=(DeletePrefix(prefix=world.keys.base),)))
        world.oracle.forgotten()


def _has(has_it: bool) -> str:
    return "has" if has_it else "has not"
