"""Simulate the workers of quorum mode, as ``lmres/quorum/README.md`` describes them.

The shipped pure functions decide each reconfiguration, reconciliation and timeout. This module simulates the
rest: a replica runs its setup, joins, reconciles, trains with the others, leaves on request, finishes, or arrives too
late. A commit is one request, which has the effect of a compare-and-set with retries.

With local steps, an epoch is entered only after the step that ``entry_step`` names, and a joining replica requests the
program's variables a few times before the complete state.

A training state is a digest of all steps so far, each with the replicas that made it. So different histories have
different states.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.quorum import epoch as rules
from lmres.quorum.epoch import HeldState, MemberProgress, StateLost
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.records import Epoch, EpochMember, Stepped, TrainingStarted
from lmres.store.api import Put, Txn
from lmres.system.silence import SilenceTimer
from tests.sim.program import STEP_MS, Group

if TYPE_CHECKING:
    from tests.sim.process import Process, Workers
    from tests.sim.quorum.world import QuorumWorld

NOT_FIT = 75
LAST_MS = 5_000
CONNECT_MS = 30_000
STATE_MS = 5_000
MAX_VARIABLE_REQUESTS = 3
Phase = Literal["set-up", "to the loop", "member", "finishing", "left", "ended"]


@dataclass(slots=True, eq=False)
class Replica:
    """One incarnation of the workers of a group.

    Attributes:
        due_ms: When its phase is over.
        variable_requests: How often it has yet to receive the variables before it requests the complete state.
        is_stopped: It has got SIGSTOP.
        is_blocked: Its program does not return its state.
        awaited_ms: How long the others have waited for that state transfer in this epoch.
        unheard_ms: How long its neighbour has really been silent while this replica ran.
        result: The state with which it has completed the training.
    """

    name: Group
    group: int
    nodes: dict[int, tuple[Process, Workers]] = field(default_factory=dict)
    phase: Phase = "set-up"
    due_ms: int | None = None
    holds: HeldState = HeldState.NOTHING
    is_in_loop: bool = False
    variable_requests: int = 0
    least: int = 1
    step: int = 0
    timeline_id: int = rules.NO_TIMELINE
    state: str = "new"
    is_stopped: bool = False
    is_blocked: bool = False
    awaited_ms: int = 0
    watched: EpochMember | None = None
    silence: SilenceTimer | None = None
    unheard_ms: int = 0
    result: str | None = None

    @property
    def life(self) -> str:
        return f"{self.group}g{self.name[1]}" + "'" * (self.name[0] - 1)

    @property
    def is_whole(self) -> bool:
        return all(workers.state == "running" for _, workers in self.nodes.values())

    @property
    def runs(self) -> bool:
        return self.is_whole and not self.is_stopped

    @property
    def has_state(self) -> bool:
        return self.is_whole and self.holds is HeldState.TRAINED and self.phase in ("member", "finishing")


class Replicas:
    """All replicas of a run. ``step``: that of those that trained last. ``present``: those that make the next step."""

    def __init__(self, world: QuorumWorld) -> None:
        self.world = world
        self.step = 0
        self.all: dict[str, Replica] = {}
        self.present: list[Replica] = []
        self.at_the_end: Callable[[], None] | None = None
        self.at_hand_over: Callable[[Replica], bool] = lambda sender: False
        """Return whether this donor stalls while it sends its state."""
        self._stalled: tuple[Epoch, Replica, set[str], float] | None = None
        """The last epoch, the sender, the other replicas with the state, and the limit in seconds."""
        self._by_workers: dict[Workers, Replica] = {}
        self._running: list[Replica] = []
        self._captured: dict[tuple[int, SnapshotKey], tuple[str, int]] = {}
        """The state and the timeline id in each snapshot of each group."""
        self._trained: set[Group] = set()
        self._epoch: Epoch | None = None
        self._met: Epoch | None = None
        self._entry: tuple[Epoch, int] | None = None
        """The newest connected epoch, and the step after which the members enter it."""
        self._unconnected_ms = 0
        world.after(STEP_MS, self._tick)

    # -- what agents and faults ask -----------------------------------------------------------------------------------

    def of(self, workers: Workers | None) -> Replica | None:
        return self._by_workers.get(workers) if workers is not None else None

    def joined(self, process: Process, workers: Workers) -> None:
        assert process.outcome is not None and process.outcome.group is not None
        new = Replica(name=workers.group, group=process.outcome.group)
        replica = self._by_workers[workers] = self.all.setdefault(new.life, new)
        replica.nodes[workers.slot] = (process, workers)
        if len(replica.nodes) == self.world.quorum.replica_nodes:
            self._running.append(replica)

        def started() -> None:
            if workers.state == "starting":
                workers.state = "running"

        process.later(self.world.rng.randint(100, 800), started)

    def members(self) -> list[tuple[Process, Workers]]:
        return [(p, w) for r in self._running for p, w in r.nodes.values() if p.alive and w.state == "running"]

    def with_state(self) -> list[Replica]:
        return [replica for replica in self._running if replica.has_state]

    @property
    def epoch_members(self) -> tuple[EpochMember, ...]:
        return () if self._epoch is None else self._epoch.members

    def has_trained(self, name: Group) -> bool:
        return name in self._trained

    def changed(self, name: Group) -> None:
        """Do nothing: each tick finds the workers that have ended."""

    def steps_again(self, process: Process, workers: Workers) -> None:
        """Do nothing: each tick finds the workers that run again."""

    # -- the store ----------------------------------------------------------------------------------------------------

    @property
    def _has_store(self) -> bool:
        return self.world.now_ms >= self.world.frozen_until_ms

    def _get(self, kind: type) -> object:
        return self.world.oracle.records.get(self.world.keys.key(kind))

    def _put(self, record: Epoch | TrainingStarted | None) -> None:
        if record is not None and record != self._get(type(record)):
            self.world.apply(Txn(success=(Put(key=self.world.keys.record_key(record), value=encode(record)),)), None)
        self._epoch = self._get(Epoch)  # type: ignore[assignment]

    def _without(self, replica: Replica, *, has_finished: bool = False) -> None:
        self._put(self._epoch and rules.remove_member(self._epoch, replica.life, has_finished=has_finished))

    # -- one replica --------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        self.world.after(STEP_MS, self._tick)
        if self._has_store:
            self._put(None)
        for replica in list(self._running):
            if any(w.state not in ("starting", "running", "done") for _, w in replica.nodes.values()):
                self._running.remove(replica)
                self._break(replica)
            elif replica.runs and replica.name[0] == self.world.oracle.run_number:
                self._watch(replica)
                if self._has_store:
                    self._go_on(replica)
        if self._stalled is not None and self._has_store:
            self._await_sender(*self._stalled)
        if self._epoch is not None and self._epoch != self._met and self._has_store:
            self._meet(self._epoch)
        self._make_step()

    def _break(self, replica: Replica) -> None:
        """Fail a replica that has lost the workers of one node. Its other workers raise, exit, or keep waiting."""
        rng = self.world.rng
        for process, workers in replica.nodes.values():
            how = rng.choice(("connection", "left out", "waits"))
            if workers.state == "running" and replica.phase not in ("left", "ended") and how != "waits":
                lost = ("RuntimeError", "Connection closed by peer [10.0.0.7]:4711") if how == "connection" else None
                self._fail(process, workers, rng.randint(5, 1_500), NOT_FIT if lost is None else 1, lost)

    def _fail(
        self, process: Process, workers: Workers, delay_ms: int, status: int, exception: tuple[str, str] | None
    ) -> None:
        def failed() -> None:
            if workers.state == "running":
                process.worker_failed(workers, exit_status=status, exception=exception)

        process.later(delay_ms, failed)

    def _end(self, replica: Replica, status: int, exception: tuple[str, str] | None = None) -> None:
        self.world.log(f"replica {replica.life} ends with {status}")
        replica.phase = "ended"
        for process, workers in replica.nodes.values():
            delay_ms = self.world.rng.choice((5, 50, 300, 300 if status else 2_000))
            if status:
                self._fail(process, workers, delay_ms, status, exception)
            else:
                process.later(delay_ms, lambda p=process, w=workers: p.workers_succeeded(w))  # type: ignore[misc]

    def _lose_state(self, replica: Replica) -> None:
        self._without(replica)
        self._end(replica, 1, ("lmres.quorum.epoch.StateLost", "all replicas begin again"))

    def _is_due(self, replica: Replica, *waits_ms: int) -> bool:
        """Return whether one of these times, chosen at the first call, has passed since that call."""
        if replica.due_ms is None:
            replica.due_ms = self.world.now_ms + self.world.rng.choice(waits_ms)
        if self.world.now_ms < replica.due_ms:
            return False
        replica.due_ms = None
        return True

    def _go_on(self, replica: Replica) -> None:
        epoch, quorum, has_begun = (
            self._epoch,
            self.world.quorum,
            self._get(TrainingStarted) == TrainingStarted(has_begun=True),
        )
        is_member = epoch is not None and epoch.index(replica.life) is not None
        match replica.phase:
            case "set-up" if quorum.world == "dynamic":
                self._join(replica, HeldState.INITIAL, quorum.min_replicas)
            case "set-up" if not has_begun:
                self._join(replica, HeldState.IDENTICAL, len(self.world.groups))
            case "set-up":
                replica.phase = "to the loop"
            case "to the loop" if self._is_due(replica, 0, 500, 500, 3_000):
                replica.is_in_loop = True
                if quorum.sync_every > 1:
                    replica.variable_requests = self.world.rng.randint(1, MAX_VARIABLE_REQUESTS)
                if has_begun:
                    self._join(replica, HeldState.NOTHING, quorum.min_replicas)
                else:
                    self._lose_state(replica)
            case "member" | "finishing" if not is_member:
                self._end(replica, NOT_FIT)
            case "member" if epoch is not None and replica.holds < HeldState.TRAINED:
                if not epoch.is_training_finished:
                    replica.due_ms = None
                elif self._is_due(replica, LAST_MS):  # it came too late
                    self._without(replica)
                    self._end(replica, 0)
            case "finishing" if self._is_due(replica, 0, 250, 2_000):
                replica.result = replica.state
                self._without(replica, has_finished=True)
                self._end(replica, 0)

    def _join(self, replica: Replica, holds: HeldState, least: int) -> None:
        stored = replica.nodes[0][0].restored
        replica.phase, replica.holds, replica.least = "member", holds, least
        if stored is not None and stored.step:
            replica.holds, replica.step = HeldState.STORED, stored.step
            replica.state, replica.timeline_id = self._captured[replica.group, stored]
        self._put(rules.add_member(self._epoch, EpochMember(slot=replica.group, life=replica.life, pulses=("",))))

    def _watch(self, replica: Replica) -> None:
        """Remove the next member in the ring if its connections close, or if it is silent."""
        epoch, now_ms = self._epoch, replica.nodes[0][0].clock_ms
        watched = (
            rules.ring_successor(epoch, replica.life) if epoch and replica.phase in ("member", "finishing") else None
        )
        if watched is None:
            return
        if watched != replica.watched or replica.silence is None:
            replica.watched, replica.unheard_ms = watched, 0
            replica.silence = SilenceTimer(
                limit_ms=self.world.scenario.timeout_ms, tick_ms=STEP_MS, last_check_ms=now_ms
            )
        other = self.all[watched.life]
        if not other.is_whole or other.phase == "ended":
            if self._has_store:
                self._without(other)
        elif not other.is_stopped:
            replica.silence.reset(now_ms)
            replica.unheard_ms = 0
        else:
            replica.unheard_ms += STEP_MS
            if replica.silence.is_expired(now_ms) and self._has_store and not self._spares(replica, other):
                self.world.oracle.tell("found_silent", replica, other)
                self._without(other)

    def _spares(self, watcher: Replica, silent: Replica) -> bool:
        has_equal = any(r.runs and self._epoch.index(r.life) is not None for r in self.with_state())  # type: ignore[union-attr]
        patience_s = rules.eviction_timeout_s(has_state=silent.has_state, is_reachable=True, has_other_donor=has_equal)
        return watcher.holds is not HeldState.TRAINED and watcher.unheard_ms < patience_s * 1000

    def _await_sender(self, last: Epoch, sender: Replica, holders: set[str], limit_s: float) -> None:
        epoch = self._epoch
        if epoch is None or epoch.index(sender.life) is None or not (sender.is_stopped or sender.is_blocked):
            self._stalled = None
            return
        others = [self.all[member.life] for member in epoch.members if member.life != sender.life]
        if not all(r.runs and r.phase == "member" and r.name[0] == self.world.oracle.run_number for r in others):
            sender.awaited_ms = 0
            return
        sender.awaited_ms = sender.awaited_ms + STEP_MS if epoch == last else 0
        self._stalled = epoch, sender, holders, limit_s
        if sender.runs and sender.awaited_ms >= limit_s * 1000 and rules.has_alternative_donor(holders, epoch):
            self.world.oracle.tell("gives_up", sender)
            self._without(sender)
        for replica in (r for r in others if r.life in holders):
            self.world.oracle.tell("waits_for", replica, sender)

    # -- all together -------------------------------------------------------------------------------------------------

    def _meet(self, epoch: Epoch) -> None:
        members = [self.all[member.life] for member in epoch.members]
        if not members or not all(r.runs and r.phase == "member" for r in members) or self._stands(members):
            return
        if any(r.is_blocked for r in members):
            return
        if absent := [r for r in members if len(members) < r.least and not epoch.is_training_finished]:
            self._miss(absent, members)
            return
        if self._is_before_entry(epoch, members):
            return
        self._met, self._unconnected_ms = epoch, 0
        progress = list(map(self._progress, members))
        if epoch.is_training_finished and all(r.holds < HeldState.TRAINED for r in members):
            return
        try:
            agreed = None if rules.has_mixed_phases(progress) else rules.plan_reconciliation(progress)
        except StateLost:
            agreed = None
            self._put(TrainingStarted(has_begun=False))
        if agreed is None:
            for replica in (r for r in members if r.is_in_loop):
                self._lose_state(replica)
            return
        first = members[agreed.donor if agreed.donor is not None else agreed.participants[0]]
        is_start = first.holds < HeldState.TRAINED
        if agreed.receivers and not is_start and self.at_hand_over(first):
            holders = {r.life for r in members if r.has_state and r is not first}
            self._stalled = epoch, first, holders, rules.donor_timeout_s(progress, STATE_MS / 1000)
            self._met, self.present, first.awaited_ms = None, [], 0
            return
        for index in agreed.variable_receivers:
            members[index].variable_requests -= 1
        for replica in (members[i] for i in agreed.receivers):
            if not is_start and not replica.is_in_loop and self.world.quorum.world == "fixed":
                self._end(replica, NOT_FIT)  # it has waited to begin together, but the others train already
            replica.step, replica.state = first.step, first.state
        self.present = [members[i] for i in agreed.participants if members[i].phase == "member"]
        self.step = first.step
        for replica in self.present:
            replica.timeline_id = rules.continued_timeline_id(epoch, progress)
            replica.holds, replica.is_in_loop, replica.least = HeldState.TRAINED, False, self.world.quorum.min_replicas
        self.world.log(f"epoch {epoch.number}: {[r.life for r in self.present]} go on from step {self.step}")
        if is_start and self.world.quorum.world == "fixed":
            self._put(TrainingStarted(has_begun=True))
        is_between_syncs = self._progress(first).is_between_syncs
        if len(agreed.participants) < len(members) or (is_between_syncs and any(m.leaves for m in epoch.members)):
            self._put(rules.renew_epoch(epoch, epoch.number))
        if not is_between_syncs:
            self._let_leave(epoch, members)

    def _progress(self, replica: Replica) -> MemberProgress:
        return MemberProgress(
            held_state=replica.holds,
            can_donate=True,
            step=replica.step,
            timeline_id=replica.timeline_id,
            is_between_syncs=replica.holds is HeldState.TRAINED and replica.step % self.world.quorum.sync_every != 0,
            is_in_loop=replica.is_in_loop,
            variables_only=replica.holds < HeldState.TRAINED and replica.variable_requests > 0,
            finished_units=(),
        )

    def _is_before_entry(self, epoch: Epoch, members: list[Replica]) -> bool:
        """Return whether the training goes on before the members enter this epoch."""
        sync_every = self.world.quorum.sync_every
        if sync_every == 1 or not self.present or any(r not in members for r in self.present) or self._has_too_few():
            return False
        if self._entry is None or self._entry[0] != epoch:
            has_request = any(self._progress(r).variables_only for r in members)
            self._entry = epoch, rules.entry_step(self.step + 1, sync_every, has_variables_request=has_request)
        return self.step < self._entry[1]

    def _has_too_few(self) -> bool:
        quorum = self.world.quorum
        return len(self.present) < quorum.min_replicas and self.step % quorum.sync_every == 0

    def _miss(self, absent: list[Replica], members: list[Replica]) -> None:
        """Remove the ``absent`` members, which wait for more replicas, once they have delayed the training too long."""
        is_awaited = any(r.holds is HeldState.TRAINED and r not in absent for r in members)
        self._unconnected_ms = self._unconnected_ms + STEP_MS if is_awaited else 0
        for replica in absent if self._unconnected_ms >= CONNECT_MS else ():
            self._without(replica)

    def _let_leave(self, epoch: Epoch, members: list[Replica]) -> None:
        for index in rules.leaving_members(epoch, [i for i, r in enumerate(members) if r in self.present]):
            self.world.oracle.tell("leaves", members[index])
            members[index].phase = "left"
            self._without(members[index])

    def _stands(self, replicas: list[Replica]) -> bool:
        return any(workers.stands_at is not None for r in replicas for _, workers in r.nodes.values())

    def _make_step(self) -> None:
        world, present, epoch = self.world, self.present, self._epoch
        if not present or epoch is None or self._stands(present):
            return
        if not all(r.runs and r.phase == "member" and epoch.index(r.life) is not None for r in present):
            return
        if self._has_too_few() and not epoch.is_training_finished:
            return
        if self.step + 1 == world.scenario.poison_step:
            process, workers = present[0].nodes[0]
            process.worker_failed(workers, exception=("ValueError", "this sample can not be read"))
            return
        if self.step < world.scenario.total_steps:
            self.step += 1
            is_captured = world.states.chance.random() < 0.3
            for replica in present:
                self._complete_step(replica, is_captured=is_captured)
            self._tell_of_absent([self.all[member.life] for member in epoch.members])
        if self.step < world.scenario.total_steps:
            world.pauses.boundary([pair for replica in present for pair in replica.nodes.values()])
            return
        for replica in present:
            replica.phase, replica.due_ms = "finishing", None
        if self.at_the_end is not None:
            self.at_the_end()

    def _tell_of_absent(self, members: list[Replica]) -> None:
        can_meet = all(r.runs and r.phase == "member" and not r.is_blocked and r.least <= len(members) for r in members)
        if can_meet and self._has_store and not self._stands(members):
            for replica in (r for r in members if r not in self.present):
                self.world.oracle.tell("steps_without", replica)

    def _complete_step(self, replica: Replica, *, is_captured: bool) -> None:
        self._trained.add(replica.name)
        text = f"{replica.state} {[r.group for r in self.present]}"
        replica.step, replica.state = self.step, hashlib.md5(text.encode()).hexdigest()[:8]
        for process, workers in replica.nodes.values():
            if process.stepped is None or process.stepped.generation != workers.generation:
                process.stepped = Stepped(generation=workers.generation, node_id="", incarnation="", step=self.step)
                process.wake(1)
            if workers.vault is not None:
                key = SnapshotKey(self.step, workers.vault.origin)
                self._captured[replica.group, key] = replica.state, replica.timeline_id
                if is_captured:
                    workers.vault.capture(self.step)
