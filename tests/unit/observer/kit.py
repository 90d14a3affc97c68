"""Runs in a memory store and their event files, as an observer finds them."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from lmres.cli import incidents
from lmres.cli.status import render_status
from lmres.observer.client import Observer, RunAddress
from lmres.observer.events import choose_run, incidents_of_events, parse_event
from lmres.observer.incidents import incidents_of_run
from lmres.observer.jobs import JobRecord
from lmres.observer.requests import HoldResult, hold_node
from lmres.observer.run import run_policy
from lmres.observer.status import LeaseAge, RunStatus, build_status
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.events import EventDeriver, make_fault_event, make_plan_event
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit
from lmres.rendezvous.protocol.planner.replicas import decide_run
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import (
    Epoch,
    EpochMember,
    Evidence,
    Formed,
    Gone,
    GroupFormed,
    Lease,
    LossCurve,
    LossPoint,
    Member,
    Ready,
    Recovered,
    RunConfig,
    RunKeys,
    Stepped,
    TrainingStarted,
    VaultSummary,
)
from lmres.store.api import Put, Txn
from tests.support.memory_store import MemoryStore
from tests.support.samples import config_of, member_of, plan_of

KEYS = RunKeys(run="demo")
RUN = RunAddress("h:1", "demo")
UNWATCHED = '{"checkpoint": {"enabled": false}, "detection": {"enabled": false}}'
EVIL = "evil\x1b[2J\r\n\u202e\x07"
CRASH = Cause(
    failure_class="process_crash",
    node_id="b",
    incarnation="b1",
    host="host-b",
    detail="killed by SIGKILL",
    rank=1,
    local_rank=0,
    pid=77,
    exit_status=-9,
    step=12,
)
STEP = 88
KEPT = VaultSummary(memory_bytes=1, memory_limit_bytes=2, safe_step=10, copies=2, copies_wanted=2)


class Run:
    """A run in a memory store. The first MIN nodes are active in generation 1."""

    def __init__(self, *nodes: str, active: int = 2, policy: str | None = UNWATCHED, maximum: int = 4) -> None:
        self.store = MemoryStore()
        self.observer = Observer(RUN, self.store)
        config = config_of(active, maximum, policy=policy, version="0")
        self.put(KEYS.key(RunConfig), config)
        for node in nodes:
            self.join(node)
        if len(nodes) >= active:
            self.plan(self.first_plan(nodes[:active], nodes[active:]))
            self.form(1)

    def put(self, key: str, record: object) -> None:
        self.raw(key, encode(record))

    def raw(self, key: str, text: str) -> None:
        self.store.transact(Txn(success=(Put(key=key, value=text),)), timeout_ms=1)

    def write(self, record: object) -> Any:
        """Put a record under its own key. Return the run."""
        self.put(KEYS.record_key(record), record)
        return self

    def renews(self, node: str, **lease: Any) -> Any:
        """Write a heartbeat of the node. Return the run."""
        self.put(KEYS.lease(node), Lease(incarnation=f"{node}1", counter=2, **lease))
        return self

    def loses(self, node: str, reason: str = "no heartbeat") -> Any:
        return self.write(Gone(node_id=node, incarnation=f"{node}1", how="lost", reason=reason, by="x"))

    def join(self, node: str, incarnation: str = "", host: str = "", **more: Any) -> None:
        member = member_of(
            node,
            incarnation=incarnation or f"{node}1",
            host=host or f"host-{node}",
            boot_id="boot",
            pid=7,
            **{"kernel": "6.1.0", **more},
        )
        self.put(KEYS.key(Member, node), member)
        self.put(KEYS.lease(node), Lease(incarnation=member.incarnation, counter=1, step=12))

    def first_plan(self, active: tuple[str, ...], standby: tuple[str, ...]) -> Plan:
        return plan_of(1, {n: f"{n}1" for n in active}, plan_id="g1-first", standby=standby, reason="all have joined")

    def plan(self, plan: Plan) -> None:
        self.put(KEYS.key(Plan, plan.generation), plan)

    def form(self, generation: int) -> None:
        self.put(KEYS.key(Formed, generation), Formed(generation=generation, master_address="x", master_port=1))

    def fail(
        self, cause: Cause = CRASH, weight: Any = "primary", reporter: str = "b", at_ms: int = 1000, **more: Any
    ) -> None:
        head = self.observer.read().view.newest_plan()
        assert head is not None
        evidence = Evidence(
            generation=head.generation,
            reporter=reporter,
            incarnation=f"{reporter}1",
            weight=weight,
            cause=cause,
            boot_id="boot",
            at_ms=at_ms,
            number=at_ms,
            **more,
        )
        self.put(KEYS.key(Evidence, head.generation, reporter, at_ms), evidence)

    def settle(self) -> Plan:
        """Commit the plan that the agents would decide now, and form its group."""
        view = self.observer.read().view
        decision = decide(view, Recovery(), ClockObservations())
        assert isinstance(decision, Commit), decision
        self.plan(decision.plan)
        self.form(decision.plan.generation)
        return decision.plan

    def recovered(self, generation: int, node: str, total_s: float) -> None:
        phases = {"detect_s": 0.1, "decide_s": 0.2, "first_step_s": 1.0, "restore_s": None, "total_s": total_s}
        record = Recovered(generation=generation, node_id=node, cause="x", phases=phases)
        self.put(KEYS.record_key(record), record)

    def status(self, beats: dict[str, LeaseAge] | None = None) -> RunStatus:
        value = build_status(self.observer.read(), beats or {})
        text = render_status(RUN, value, 100)
        assert max(map(len, text.splitlines())) <= 100 and text.replace("\n", "").isprintable(), text
        json.dumps(msgspec.to_builtins(value), allow_nan=False)
        return value

    def text(self, *, verbose: bool = True) -> str:
        return render_status(RUN, self.status(), 100, verbose=verbose)

    def roles(self) -> dict[str, str]:
        return {n.node_id: n.role for n in self.status().nodes}

    def incidents(self) -> list[Any]:
        found = incidents_of_run(self.observer.read().view)
        for listed in (True, False):
            text = incidents.render("demo", found, [], show_list=listed, width=100)
            assert max(map(len, text.splitlines())) <= 100 and text.replace("\n", "").isprintable(), text
        return found

    def drain(self, node: str) -> HoldResult:
        return hold_node(self.observer, node, "drain", "disk")

    def readmit(self, node: str) -> HoldResult:
        return hold_node(self.observer, node, "readmit", "new disk")


def event(name: str, at: int, time: float, node: str = "a", **fields: Any) -> dict[str, Any]:
    """Return a line of an event file. ``at``: its generation."""
    return {"time": time, "event": name, "run_id": "demo", "node_id": node, "generation": at, **fields}


def told_by(run: Run, node: str, start: float) -> list[dict[str, Any]]:
    """Return the events that this agent writes about the run's plans and evidence."""
    lines, view = [], run.observer.read().view
    for plan in view.plans_after(0):
        note = make_plan_event(plan)
        lines.append(event(note.event, plan.generation, start + plan.generation, node, **note.fields))
        for e in view.evidence(plan.generation):
            note = make_fault_event(e.cause, e.weight, e.reporter, plan.generation)
            lines.append(event(note.event, plan.generation, start + plan.generation + 0.5, node, **note.fields))
    return lines


def write_events(folder: Path, lines: list[dict[str, Any]], tail: bytes = b"") -> Path:
    """Write an agent's event file into a new folder, and return that."""
    folder.mkdir()
    text = "".join(json.dumps(line) + "\n" for line in lines)
    (folder / "events.jsonl").write_bytes(text.encode() + tail)
    return folder


def job_record(token: str = "t", *, failures: int = 0, first_step: int = 0, start_s: float = 100.0) -> JobRecord:
    """Return the record of a job that has trained ten steps in a minute, and has not ended."""
    run = Run("a", "b")
    run.plan(replace(run.first_plan(("a", "b"), ()), time=start_s, recovery_step=first_step))
    losses = LossCurve(points=(LossPoint(1, first_step + 1, 2.0), LossPoint(1, first_step + 10, 1.0)))
    run.renews("a", step=first_step + 10, clock_s=start_s + 60, losses=losses)
    for number in range(1, failures + 1):
        run.fail(replace(CRASH, step=12 * number, node_id="ab"[number % 2], incarnation=f"{'ab'[number % 2]}1"))
        run.plan(replace(run.settle(), time=start_s + number))
    address = {"run_id": "demo", "endpoint": "h:1", "store_type": "tcp"}
    return JobRecord(**address, token=token, status=run.status(), incidents=tuple(run.incidents()))


class Protected(Run):
    """A run with the default policy, whose agents report their recoveries."""

    def __init__(self):
        super().__init__("a", "b", policy="{}")

    def restarts(self, step=10):
        head = self.observer.read().view.newest_plan()
        number = head.generation + 1
        plan = replace(head, generation=number, from_generation=number - 1, action="restart", recovery_step=step)
        self.plan(replace(plan, cause=CRASH, failure_class="process_crash", plan_id=f"g{number}"))
        self.write(Ready(generation=number, node_id="a", incarnation="a1", address="", master_port=1, restarts_left=1))
        self.form(number)
        return self

    def reports(self, node, level, total_s=1.0, reason="", lost=2):
        number, phases = self.observer.read().view.generation, {"total_s": total_s}
        about = {"level": level, "reason": reason, "steps_lost": lost}
        self.write(Recovered(generation=number, node_id=node, cause="x", phases=phases, **about))
        return self


class Replicas(Run):
    """All replicas train at ``STEP``. ``lines``: the events of an agent that has read every record."""

    def __init__(self, nodes: str, active: int = 2, **quorum: object) -> None:
        policy = {"mode": "quorum", "quorum": quorum, "checkpoint": {"enabled": False}, "detection": {"enabled": False}}
        super().__init__(active=active, policy=json.dumps(policy), maximum=6)
        self.deriver, self.lines, self.epoch = EventDeriver(can_inspect_workers=False), [], 0
        for node in nodes:
            self.join(node)
        self.write(TrainingStarted(has_begun=True))
        self.started = [part.group for part in self.settle().parts if part.starts]
        self.trains(*self.started)

    @property
    def view(self):
        return self.observer.read().view

    def write(self, record):
        self.put(KEYS.record_key(record), record)
        self.deriver.collect(self.view)
        for note in self.deriver.pop_events():
            self.emit(note.event, **note.fields)
        return self

    def emit(self, event, **fields):
        common = {"time": len(self.lines), "run_id": "demo", "node_id": "n", "generation": 1, "run_token": "t"}
        self.lines.append(json.dumps({"event": event, **common, "replica": 0, **fields}).encode())

    def settle(self, **seen):
        view = self.view
        policy, observed = run_policy(view.config), ClockObservations(step=STEP, **seen)
        found = decide_run(view, policy.quorum, policy.recovery, lambda _: observed, Checkpointing())
        plan = next(decision.plan for decision in found.values() if isinstance(decision, Commit))
        self.write(plan)
        for part in plan.parts:
            self.write(GroupFormed(generation=plan.generation, group=part.group, master_address="x", master_port=1))
        return plan

    def nodes(self, group):
        head = self.view.newest_plan()
        size = len(head.active) // len(head.generations)
        return head.generations[group], [n.node_id for n in head.active[group * size : (group + 1) * size]]

    def members(self, *groups):
        self.epoch += 1
        members = tuple(EpochMember(slot=group, life=str(group), pulses=("h 1",)) for group in groups)
        return self.write(Epoch(number=self.epoch, members=members))

    def trains(self, *groups):
        for generation, nodes in map(self.nodes, groups):
            for node in nodes:
                self.write(Stepped(generation=generation, node_id=node, incarnation=f"{node}1", step=1))
                self.beats(node, STEP)
                if generation > 1:
                    self.recovered(generation, node, 1.0)
                    self.emit("recovery_completed", generation=generation, node_id=node, total_s=1.0)
        return self.members(*groups)

    def beats(self, node, step, **more):
        return self.renews(node, step=step, **more)

    def crashes(self, group):
        generation, (node, *_) = self.nodes(group)
        me = {"generation": generation, "incarnation": f"{node}1"}
        self.write(Ready(**me, node_id=node, address="", master_port=1, restarts_left=3))
        cause = replace(CRASH, node_id=node, incarnation=f"{node}1", rank=group, step=STEP + generation)
        return self.write(Evidence(**me, reporter=node, weight="primary", cause=cause, boot_id="boot", at_ms=1))

    def states(self):
        status = self.status()
        return status.state, [(replica.state, replica.starts) for replica in status.replicas]

    def from_events(self):
        return choose_run([e for e in map(parse_event, self.lines) if e.is_relevant], None)[1]

    def both(self):
        """Return the incidents, which must be the same from the store and from the events."""
        found = self.incidents(), incidents_of_events(self.from_events())
        kept, told = ([(i.name, i.kind, i.action, i.cause, i.moves, i.standby, i.result) for i in f] for f in found)
        assert kept == told
        return found[0]
