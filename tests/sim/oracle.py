"""Sees everything: each write at the moment it takes effect, and each act of each agent. Asks the invariants."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from lmres.errors import RecordError
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.abbreviated_plans import expand
from lmres.rendezvous.protocol.codec import TYPE_KEY, decode, tag_of
from lmres.rendezvous.protocol.control_cycle import AgentExit, CycleOutcome
from lmres.rendezvous.protocol.plan import ActiveNode, Plan
from lmres.rendezvous.protocol.planner.resume import valid_inventories
from lmres.rendezvous.protocol.planner.spares import healthy_reserves
from lmres.rendezvous.protocol.records import (
    Gone,
    Member,
    Paused,
    RunKeys,
)
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.hangs.report import HangReport
from lmres.store.api import Put, Txn

if TYPE_CHECKING:
    from tests.sim.process import Process, Workers
    from tests.sim.world import World

_KINDS = {tag_of(kind): kind for kind in (*records.KEY_PATTERNS, records.Lease)}


class Violation(AssertionError):
    """An invariant does not hold."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Read:
    """What an agent knew when it sent a plan, of the generation before. The plan may arrive seconds later.

    - ``hang_reports``: the newest of each node whose incarnation is active.
    - ``unfit``, ``leaving``: incarnations. ``standbys``: node ids of those that could be used.
    - ``reserves``: node ids of the quarantined nodes that could take an empty slot.
    - ``members``: those that had not gone. ``told``: node ids of those that had reported what they hold.
    - ``silent``: node ids without a heartbeat for two intervals. The agent counts from the moment at which it asked, so
      a slow request adds to the time.
    - ``step``: the newest in the leases of the active nodes.
    - ``vacated``: active incarnations that had truly gone, or whose lease was over and whose registration was torn.
    """

    hang_reports: dict[str, HangReport]
    evidence: tuple[records.Evidence, ...]
    unfit: frozenset[str]
    leaving: frozenset[str]
    standbys: frozenset[str]
    reserves: frozenset[str]
    paused: dict[str, records.Paused]
    formed: bool
    members: tuple[Member, ...]
    told: tuple[str, ...]
    banned: frozenset[SnapshotKey]
    silent: frozenset[str]
    step: int
    vacated: frozenset[str]

    @property
    def alarms(self) -> tuple[HangReport, ...]:
        return tuple(s for _, s in sorted(self.hang_reports.items()) if s.alarm)


@dataclass(frozen=True, slots=True, kw_only=True)
class Write:
    """``record`` and ``before`` are None where the text can not be read; ``by`` is None for the operator and faults."""

    key: str
    record: Any
    before: Any
    by: Process | None


class Invariant:
    """One property. Each hook is called at the moment it names; a broken property calls ``fail``."""

    def __init__(self, oracle: Oracle) -> None:
        self.oracle = oracle
        self.world = oracle.world

    def fail(self, message: str) -> None:
        name = type(self).__module__.rsplit(".", 1)[-1]
        self.world.log(f"VIOLATION {name}: {message}")
        raise Violation(f"{name}: {message} (seed {self.world.seed}, at {self.world.now_ms} ms)")

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        """A plan stands in the store."""

    def wrote(self, write: Write) -> None:
        """Any record was written; ``oracle.records`` does not hold it yet."""

    def wiped(self, by: Process | None) -> None:
        """The run's records are gone; ``oracle.records`` still holds them."""

    def removed(self, record: Any) -> None:
        """An old record is deleted; ``oracle.records`` still holds it."""

    def starts(self, process: Process, generation: int, slot: int) -> None:
        """An agent starts workers."""

    def trains(self, plan: Plan, group: dict[int, tuple[Process, Workers]]) -> None:
        """A group begins to train."""

    def made_step(self, plan: Plan, step: int, *, is_protected: bool) -> None:
        """A group has completed a step. ``is_protected``: its plan lets the workers take a snapshot of it."""

    def stops(self, process: Process, outcome: CycleOutcome) -> None:
        """An agent stops living workers because it was told to."""

    def evicts(self, process: Process) -> None:
        """An agent stops living workers because its node has lost its slot, before any plan says so."""

    def charged(self, process: Process, generation: int) -> None:
        """An agent spends one of torch's restarts; already counted down."""

    def ends(self, process: Process, end: AgentExit) -> None:
        """An agent ends by itself."""

    def removes(self, key: SnapshotKey, origin: int) -> None:
        """A vault of this origin removes the files of a step; ``states.files`` still holds them."""

    def pruned_files(self, origin: int) -> None:
        """A vault of this origin has removed the steps that it takes for old."""

    def at_rest(self) -> None:
        """Nothing has failed for ``REST_MS``."""

    def at_end(self) -> None:
        """Nothing happens any more."""


class Oracle:
    """``run_number``: rises when all records are deleted. ``records``: those in the store, as last read. ``torn``: the
    keys that can not be read now. ``deciding``: the agent that wrote the newest plan. ``reads``: what the writer of
    each plan knew, by the plan's name. ``gone`` and ``finished`` outlive the records."""

    def __init__(self, world: World, invariants: Iterable[type[Invariant]] | None = None) -> None:
        from tests.sim.invariants import ALL

        self.world = world
        self.run_number = 1
        self.records: dict[str, Any] = {}
        self.torn: set[str] = set()
        self.plans: dict[tuple[int, int], Plan] = {}
        self.known_live: dict[records.Gone, set[str]] = {}
        self.plan_ms: dict[tuple[int, int], int] = {}
        self.formed_ms: dict[tuple[int, int], int] = {}
        self.failed_ms: dict[tuple[int, int], int] = {}
        self.finished: list[records.Finished] = []
        self.gone: list[records.Gone] = []
        self.declined_growths = 0
        self.beat_ms: dict[str, int] = {}
        self.beats: dict[str, int] = {}
        self.noted_ms: dict[str, int] = {}
        self.asked_ms: dict[tuple[int, int], int] = {}
        self.trained: set[tuple[int, int, str]] = set()
        self.readmitted: dict[str, int] = {}
        self.deciding: Process | None = None
        self.reads: dict[str, Read] = {}
        self.invariants = [kind(self) for kind in (ALL if invariants is None else invariants)]

    # -- what invariants ask ------------------------------------------------------------------------------------------

    def read(self, plan: Plan) -> Read:
        """What the writer of a plan knew."""
        return self.reads[plan.plan_id]

    def plan(self, generation: int, *, known_to: Process | None = None) -> Plan | None:
        """Of the run that an agent has read of last; records may have been wiped while it was stopped."""
        run_number = self.run_number if known_to is None else known_to.round_run
        return self.plans.get((run_number, generation))

    def newest_plan(self) -> Plan | None:
        newest = max((g for e, g in self.plans if e == self.run_number), default=0)
        return self.plan(newest)

    def is_new_job(self) -> bool:
        """Whether every plan so far has restored a state of an earlier run."""
        starts = [p for (e, _), p in sorted(self.plans.items()) if e == self.run_number and p.action != "stop"]
        return all(p.recovery_step and p.recovery_origin < starts[0].origin for p in starts)

    def of_kind(self, kind: type) -> list[Any]:
        return [r for _, r in sorted(self.records.items()) if isinstance(r, kind)]

    def member(self, node_id: str) -> records.Member | None:
        return self.records.get(self.world.keys.key(Member, node_id))

    def is_live(self, node_id: str, incarnation: str) -> bool:
        member, gone = self.member(node_id), self.records.get(self.world.keys.key(Gone, node_id))
        if member is None or member.incarnation != incarnation:
            return False
        return gone is None or gone.incarnation != incarnation

    def has_vacated(self, node: ActiveNode) -> bool:
        """Gone; or silent with a torn registration, and an agent that has not read it before can not know more."""
        member = self.member(node.node_id)
        return not self.is_live(node.node_id, node.incarnation) or (member is not None and self.torn_and_silent(member))

    def torn_and_silent(self, member: records.Member) -> bool:
        """Its registration can not be read, so it can not be declared lost by name, but its lease is over."""
        quiet_ms = self.world.now_ms - self.beat_ms.get(member.incarnation, 0)
        torn = self.world.keys.key(Member, member.node_id) in self.torn
        return torn and quiet_ms >= self.world.scenario.timeout_ms * 0.93

    def process_of(self, incarnation: str) -> Process | None:
        name = incarnation.rsplit(".", 1)[0]
        return next((p for p in self.world.processes if p.name == name), None)

    def failed(self, group: tuple[int, int]) -> None:
        """A worker has failed, and its agent has noticed."""
        self.failed_ms.setdefault(group, self.world.now_ms)

    def asked(self, group: tuple[int, int]) -> None:
        """An agent wants to know what vaults hold, because a plan may be coming."""
        self.asked_ms.setdefault(group, self.world.now_ms)

    # -- what the world tells -----------------------------------------------------------------------------------------

    def before(self, txn: Txn) -> dict[str, Any]:
        keys = {op.key for branch in (txn.success, txn.failure) for op in branch if isinstance(op, Put)}
        return {k: self.records.get(k) for k in keys}

    def wrote(self, key: str, before: Any, value: str, by: Process | None, expected: dict[str, int]) -> None:
        del expected
        record = self._read(key, value)
        if not isinstance(record, records.Lease):
            who = by.name if by is not None else "OUTSIDE"
            self.world.log(f"{who} wrote {key.removeprefix(self.world.keys.base)}: {_shown(record, value)}")
        write = Write(key=key, record=record, before=before, by=by)
        for invariant in self.invariants:
            invariant.wrote(write)
        self._keep(write)

    def asks(self, process: Process, txn: Txn) -> None:
        """An agent sends a request: a plan or a loss may arrive long after its writer has read more."""
        for op in txn.success:
            if isinstance(op, Put) and ("/plan/" in op.key or "/gone/" in op.key):
                match self._read(op.key, op.value):
                    case Plan() as plan:
                        self.sends(process, plan)
                    case records.Gone() as gone:
                        self.known_live[gone] = {member.node_id for member in process.agent.view.live_members()}

    def sends(self, process: Process, plan: Plan) -> None:
        self.reads[plan.plan_id] = self.known(process, process.agent.view, plan.from_generation)

    def known(self, process: Process, view: StoreView, generation: int) -> Read:
        leases = process.agent.cache.leases
        head, members = view.newest_plan(), view.live_members()
        active = {n.node_id: n.incarnation for n in head.active} if head is not None else {}
        told = view.by_node(HangReport, generation)
        health = [r for _, r in view.scan(records.HostHealth)]
        late_ms = process.clock_ms - 2 * self.world.scenario.interval_ms
        return Read(
            hang_reports={n: s for n, s in told.items() if active.get(n) == s.incarnation},
            evidence=view.evidence(generation),
            unfit=frozenset(h.incarnation for h in health if not h.fit),
            leaving=frozenset(n.incarnation for _, n in view.scan(records.PreemptionNotice)),
            standbys=frozenset(m.node_id for m in view.standbys()),
            reserves=frozenset(m.node_id for m in healthy_reserves(view)),
            paused=view.by_node(Paused, generation),
            formed=view.formed(generation) is not None,
            members=members,
            told=tuple(h.node_id for h in valid_inventories(view, generation)),
            banned=frozenset(SnapshotKey(b.step, b.origin) for b in view.banned_snapshots()),
            step=max((leases.last_seen(n).lease.step or 0 for n in active), default=0),
            silent=frozenset(m.node_id for m in members if leases.last_seen(m.node_id).heartbeat_ms <= late_ms),
            vacated=frozenset(n.incarnation for n in (head.active if head is not None else ()) if self.has_vacated(n)),
        )

    def _keep(self, write: Write) -> None:
        record, now_ms = write.record, self.world.now_ms
        if record is None:
            self.torn.add(write.key)
            return  # as it was when it could be read
        self.torn.discard(write.key)
        self.records[write.key] = record
        match record:
            case records.Lease():
                self.beat_ms[record.incarnation] = now_ms
                self.beats[record.incarnation] = self.beats.get(record.incarnation, 0) + 1
            case records.Member() if write.by is not None:
                write.by.round_run = self.run_number  # the records may have been wiped since its control cycle began
            case records.PeerLoss():
                self.noted_ms[write.key] = now_ms
            case records.Done() if self.world.at_success is not None:
                done = {d.node_id for d in self.of_kind(records.Done) if d.generation == record.generation}
                plan = self.plan(record.generation)
                if plan is not None and done >= {n.node_id for n in plan.active}:
                    self.world.at_success()
            case records.Finished():
                self.finished.append(record)
            case records.Gone():
                self.gone.append(record)
            case records.GrowthDeclined():
                self.declined_growths += 1
            case records.Formed():
                self.formed_ms.setdefault((self.run_number, record.generation), now_ms)
            case records.NodeOverride() if record.kind == "readmit":
                self.readmitted[record.node_id] = max(record.generation, self.readmitted.get(record.node_id, 0))
            case Plan():
                self._keep_plan(record, write.by)

    def _keep_plan(self, plan: Plan, by: Process | None) -> None:
        known = self.plan(plan.generation)
        if known is not None:
            return  # judged by ``one_plan``
        self.plans[(self.run_number, plan.generation)] = plan
        self.plan_ms[(self.run_number, plan.generation)] = self.world.now_ms
        self.deciding = by
        if by is not None:
            self.world.findings.learned(plan)
        for invariant in self.invariants:
            invariant.planned(plan, self.plan(plan.generation - 1))

    def wiped(self, by: Process | None) -> None:
        self.world.log(f"{by.name if by is not None else 'OUTSIDE'} wiped the records")
        for invariant in self.invariants:
            invariant.wiped(by)
        self.forgotten()

    def forgotten(self) -> None:
        """The store has no records any more."""
        self.run_number += 1
        self.records.clear()
        self.torn.clear()
        self.readmitted.clear()

    def removed(self, key: str, by: Process | None) -> None:
        self.world.log(f"{by.name if by is not None else 'OUTSIDE'} removed {key.removeprefix(self.world.keys.base)}")
        for invariant in self.invariants:
            invariant.removed(self.records.get(key))
        self.records.pop(key, None)
        self.torn.discard(key)

    def pruned(self, prefix: str) -> None:
        for key in [k for k in self.records if k.startswith(prefix)]:
            del self.records[key]

    def starts(self, process: Process, generation: int, slot: int) -> None:
        self.world.log(f"{process.name} starts workers: generation {generation} slot {slot}")
        for invariant in self.invariants:
            invariant.starts(process, generation, slot)

    def trains(self, plan: Plan, group: dict[int, tuple[Process, Workers]]) -> None:
        for invariant in self.invariants:
            invariant.trains(plan, group)

    def made_step(self, plan: Plan, step: int, *, is_protected: bool) -> None:
        for invariant in self.invariants:
            invariant.made_step(plan, step, is_protected=is_protected)

    def stops(self, process: Process, outcome: CycleOutcome) -> None:
        self.world.log(f"{process.name} stops its workers of generation {process.workers_generation}")
        for invariant in self.invariants:
            invariant.stops(process, outcome)

    def evicts(self, process: Process) -> None:
        self.world.log(f"{process.name} has lost its slot, and stops its workers")
        for invariant in self.invariants:
            invariant.evicts(process)

    def charged(self, process: Process, generation: int) -> None:
        self.world.log(f"{process.name} spends a restart for generation {generation}, {process.restarts_left} left")
        for invariant in self.invariants:
            invariant.charged(process, generation)

    def removes(self, key: SnapshotKey, origin: int) -> None:
        for invariant in self.invariants:
            invariant.removes(key, origin)

    def pruned_files(self, origin: int) -> None:
        for invariant in self.invariants:
            invariant.pruned_files(origin)

    def succeeded(self, process: Process, workers: Workers) -> None:
        self.world.log(f"{process.name} workers of generation {workers.generation} ended well")
        self.trained.add((*workers.group, process.node_id))

    def ends(self, process: Process, end: AgentExit) -> None:
        self.world.log(f"{process.name} ends with {end.exit_code}: {end.reason}")
        for invariant in self.invariants:
            invariant.ends(process, end)

    def at_rest(self) -> None:
        for invariant in self.invariants:
            invariant.at_rest()

    def at_end(self) -> None:
        for invariant in self.invariants:
            invariant.at_end()

    def _read(self, key: str, value: str) -> Any:
        """Return the record as an agent's view has it, with an abbreviated plan expanded."""
        record = _read(self.world.keys, key, value)
        if isinstance(record, Plan):
            return expand(record, self.plans.get((self.run_number, record.from_generation)))
        return record


def _read(keys: RunKeys, key: str, value: str) -> Any:
    """The record, if it is whole and stands where it belongs."""
    try:
        body = json.loads(value)
        record = decode(_KINDS[body[TYPE_KEY]], value)
    except (RecordError, ValueError, KeyError, TypeError):
        return None
    return record if key == _home(keys, record) else None


def _home(keys: RunKeys, record: Any) -> str:
    if isinstance(record, records.Lease):
        return keys.lease(record.incarnation.split("#", 1)[0])
    return keys.record_key(record)


def _shown(record: Any, value: str) -> str:
    match record:
        case None:
            return f"unreadable {value[:40]!r}"
        case Plan():
            slots = " ".join(f"{n.slot}={n.incarnation}" for n in record.active)
            aside = ",".join(q.node_id for q in record.quarantined)
            return f"{record.action} [{slots}] charged {record.charged} aside [{aside}] because {record.reason}"
        case records.Gone():
            return f"{record.incarnation} {record.how}: {record.reason}"
        case records.PeerLoss():
            return f"connections to {record.incarnation} {'are back' if record.back else 'broke'}"
        case records.Evidence():
            what = record.weight if record.reaction == "recover" else record.reaction
            return f"{what}: {record.cause.headline()}"
        case records.HostHealth():
            return f"{record.incarnation} {'fit' if record.fit else f'unfit: {record.reason}'}"
        case HangReport():
            return f"sighting {record.number} of generation {record.generation}{' ALARM' if record.alarm else ''}"
        case records.Epoch():
            members = " ".join(m.life + " (leaves)" * m.leaves for m in record.members)
            return f"epoch {record.number} [{members}] finished {record.finished}"
        case records.TrainingStarted():
            return str(record)
        case records.Finished():
            return f"{record.outcome} {record.exit_code}: {record.reason}"
        case _:
            return tag_of(type(record))
