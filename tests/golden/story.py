"""A run told record by record, with the decision that follows: for transcripts and tests of ``decide``.

Each call writes records into a view, as the store would give them, and a line into the transcript.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Any, TypeVar

from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotInventory, StatePart, encode_topology
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.joining import exit_for_ended_run
from lmres.rendezvous.protocol.plan import Cause, ExceptionInfo, Plan
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.preemption import pending_writers
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import (
    AwaitingUpdate,
    Banned,
    Done,
    Evidence,
    Finished,
    Formed,
    Gone,
    Growth,
    GrowthDeclined,
    HostHealth,
    Member,
    NodeOverride,
    Paused,
    PreemptionNotice,
    Ready,
    Rehearsal,
    RunConfig,
    RunKeys,
    SaveResult,
    StopRequest,
    UpdateAccepted,
    UpdateDeclined,
    UserCheckpointUse,
)
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.evidence import classify_exception, classify_exit
from lmres.scout.hangs.report import CollectiveRecord, DeviceObservation, HangReport
from lmres.store.api import StoreEntry
from tests.support.samples import config_of, copy_of, member_of
from tests.unit.scout import sightings_kit

Told = TypeVar("Told", bound=Any)


class Golden:
    """Keeps the lines of a story, to which the test goes on adding, for the comparison in ``conftest.py``."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def __call__(self, story: Told) -> Told:
        self.lines = story.lines
        return story


class Story:
    """``checkpointing``: states are kept; each rank's image is told by ``holds``."""

    def __init__(
        self,
        *,
        min_nodes: int = 2,
        max_nodes: int = 4,
        checkpointing: bool = False,
        exact: bool = False,
        directory: str | None = None,
        **recovery: Any,
    ) -> None:
        self.keys = RunKeys(run="story")
        self.view = StoreView(keys=self.keys)
        self.policy = Recovery(**recovery)
        self.checkpointing = Checkpointing(enabled=checkpointing, exact=exact, directory=directory)
        self.watched = False
        self._nodes = min_nodes
        self.lines: list[str] = []
        self.revision = 0
        self._incarnations: dict[str, int] = {}
        config = config_of(min_nodes, max_nodes)
        self.put(self.keys.key(RunConfig), config)
        rules = "".join(f", {name} {value}" for name, value in sorted(recovery.items()))
        kept = ", states are kept in memory" if checkpointing else ""
        kept += f" and in {directory}" if directory else ""
        self.lines.append(f"run of {min_nodes} to {max_nodes} nodes{rules}{kept}")

    # -- records ------------------------------------------------------------------------------------------------------

    def put(self, key: str, record: object) -> None:
        self.text(key, encode(record))

    def text(self, key: str, value: str) -> None:
        self.revision += 1
        before = self.view.stored.get(key)
        created = before.create_revision if before is not None else self.revision
        entry = StoreEntry(key=key, value=value, create_revision=created, mod_revision=self.revision)
        self.view.apply((entry,), self.revision)

    def incarnation(self, node: str) -> str:
        return f"{node}.{self._incarnations[node]}"

    def newest_plan(self) -> Plan:
        head = self.view.newest_plan()
        assert head is not None
        return head

    def joins(self, *nodes: str, domain: str | None = None, host: str = "", **numbers: int) -> Story:
        for node in nodes:
            self._incarnations[node] = self._incarnations.get(node, 0) + 1
            member = member_of(
                node,
                incarnation=self.incarnation(node),
                address=f"10.0.0.{ord(node[0])}",
                host=host or f"host-{node}",
                pid=100,
                failure_domain=domain or node,
                **numbers,
            )
            self.put(self.keys.key(Member, node), member)
        told = {"domain": domain, "host": host or None, **numbers}
        where = "".join(f", {name} {value}" for name, value in told.items() if value is not None)
        self.lines.append(f"joins: {' '.join(self.incarnation(n) for n in nodes)}{where}")
        return self

    def goes(self, node: str, *, how: Any = "lost", planned: bool = False, reason: str | None = None) -> Story:
        reason = reason or {"lost": "no heartbeat for 5.0 s", "left": "SIGTERM received"}[how]
        gone = Gone(
            node_id=node, incarnation=self.incarnation(node), how=how, reason=reason, by="somebody", planned=planned
        )
        self.put(self.keys.key(Gone, node), gone)
        self.lines.append(f"gone: {gone.incarnation} {how}{' as planned' if planned else ''} ({reason})")
        return self

    def forms(self, *, restarts_left: dict[str, int] | None = None) -> Story:
        """All nodes of the newest plan are ready and the group has formed."""
        plan, left = self.newest_plan(), restarts_left or {}
        for node in plan.active:
            ready = Ready(
                generation=plan.generation,
                node_id=node.node_id,
                incarnation=node.incarnation,
                address="10.0.0.1",
                master_port=29500,
                restarts_left=left.get(node.node_id, 3),
            )
            self.put(self.keys.key(Ready, plan.generation, node.node_id), ready)
        formed = Formed(generation=plan.generation, master_address="10.0.0.1", master_port=29500)
        self.put(self.keys.key(Formed, plan.generation), formed)
        budget = "".join(f", {n} has {k} restarts left" for n, k in sorted(left.items()))
        self.lines.append(f"generation {plan.generation} forms{budget}")
        return self

    def exits(self, node: str, status: int, **when: Any) -> Story:
        """``when``: as in ``_fails``."""
        return self._fails(node, classify_exit(status), exit_status=status, **when)

    def raises(self, node: str, type_name: str, message: str, hint: Any = "", **when: Any) -> Story:
        """``when``: as in ``_fails``."""
        finding = classify_exception(type_name=type_name, message=message)
        exception = ExceptionInfo(type_name=type_name, message=message, hint=hint)
        return self._fails(node, finding, exit_status=1, exception=exception, **when)

    def has_own_checkpoint(self, use: Any = "loaded") -> Story:
        self.put(self.keys.key(UserCheckpointUse, use), UserCheckpointUse(use=use))
        self.lines.append(f"the program has {use} a checkpoint of its own")
        return self

    def _fails(self, node: str, finding: Any, *, at_ms: int = 0, boot: str = "", **more: Any) -> Story:
        """``more``: fields of ``Cause``, such as ``step``, ``on_way_back``, ``in_set_up`` and ``after_loop``."""
        cause = self.cause(node, finding.failure_class, finding.detail, **more)
        self.sees(node, cause, weight=finding.weight, at_ms=at_ms, boot=boot)
        where = " (in its set-up)" if cause.in_set_up else " (during its resume)" if cause.on_way_back else ""
        self.lines.append(f"evidence: {finding.weight}, {cause.headline()}{where}")
        return self

    def cause(self, node: str | None, failure_class: str, detail: str, **more: Any) -> Cause:
        """Return a failure of this node's worker, or one that names no node."""
        who: dict[str, Any] = {"node_id": "", "incarnation": "", "host": ""}
        if node:
            who = {"node_id": node, "incarnation": self.incarnation(node), "host": f"host-{node}", "local_rank": 0}
            who["rank"] = next(n.slot for n in self.newest_plan().active if n.node_id == node)
        return Cause(failure_class=failure_class, detail=detail, **who, **more)

    def sees(self, node: str, cause: Cause, *, weight: Any, at_ms: int = 0, boot: str = "", **more: Any) -> Story:
        generation = self.newest_plan().generation
        number = len(list(self.view.scan(Evidence, generation, node)))
        evidence = Evidence(
            generation=generation,
            reporter=node,
            incarnation=self.incarnation(node),
            weight=weight,
            cause=cause,
            boot_id=boot or f"boot-{node}",
            at_ms=at_ms,
            number=number,
            **more,
        )
        self.put(self.keys.key(Evidence, generation, node, number), evidence)
        return self

    def holds(
        self,
        node: str,
        *images: str,
        files: str = "",
        ever: bool | None = None,
        problem: str = "",
        spoilt: str = "",
        nodes: int = 0,
        ddp: bool = False,
        incarnation: str = "",
        generation: int | None = None,
        unlisted: str = "",
        unreadable: str = "",
        is_partial: bool = False,
        is_rescued: bool = False,
    ) -> Story:
        """The node tells what its vault holds: images as RANK@STEP/ORIGIN, with +PART where not all parts are there.

        ``files``: such images on disk. ``spoilt``: one that is not finite. ``nodes``: of a group of so many. ``ddp``:
        the shared part is the same for all ranks.
        """
        topology = encode_topology(nodes=nodes or self._nodes, local_world_size=1)
        places = [(i, "memory") for i in images] + [(i, "durable") for i in files.split()]
        copies = tuple(_copy(i, place, topology, ddp=ddp, finite=i != spoilt) for i, place in places)
        copies = tuple(replace(copy, is_rescued=is_rescued) for copy in copies)
        head = self.view.newest_plan()
        held = SnapshotInventory(
            node_id=node,
            incarnation=incarnation or self.incarnation(node),
            generation=generation if generation is not None else (head.generation if head is not None else 0),
            address=f"10.0.0.{ord(node[0])}",
            port=4000,
            copies=copies,
            ever=bool(copies) if ever is None else ever,
            problem=problem,
            unlisted=unlisted,
            unreadable=unreadable,
            is_partial=is_partial,
        )
        self.put(self.keys.key(SnapshotInventory, node), held)
        what = [*images, *(f"{i} in files" for i in files.split())]
        what += [f"{spoilt} is not finite"] if spoilt else []
        what += [f"of {topology}"] if nodes else []
        what += [f"problem: {problem}"] if problem else []
        what += [f"files not read: {unlisted}"] if unlisted else []
        what += [f"unreadable: {unreadable}"] if unreadable else []
        what += ["had state once"] if held.ever and not copies else []
        self.lines.append(f"holds: {held.incarnation} in generation {held.generation}: {', '.join(what) or 'nothing'}")
        return self

    def looks(
        self,
        node: str,
        *,
        alarm: bool = False,
        entered: int = 10,
        op: str = "allreduce",
        shape: str = "float32[8]",
        phase: Any = "backward",
        state: str = "S",
        quiet_ms: int = 4000,
        step: int = 7,
        gpu: tuple[str, int] | None = None,
    ) -> Story:
        """The node tells what its worker is doing: it has entered so many operations, the last is ``op``.

        ``gpu``: the state of its device, and the operations that this has started.
        """
        head = self.newest_plan()
        slot = next(n.slot for n in head.active if n.node_id == node)
        said = self.view.by_node(HangReport, head.generation).get(node)
        recent = tuple(
            CollectiveRecord(number=i, op="allreduce", shape="float32[8]", step=step - (i < 10))
            for i in range(max(1, entered - 2), entered)
        )
        last = CollectiveRecord(number=entered, op=op, shape=shape, step=step - (entered < 10))
        ranks = tuple(n.slot for n in head.active)
        seen = sightings_kit.group(entered, entered - 1, ranks=ranks, recent=(*recent, last))
        stood_ms = quiet_ms if gpu and gpu[0] != "idle" else 0
        device = DeviceObservation(state=gpu[0], quiet_ms=stood_ms, stall_ms=stood_ms) if gpu else None
        doing = {"step": step, "phase": phase, "phase_ms": quiet_ms, "quiet_ms": quiet_ms, "state": state}
        worker = sightings_kit.worker(slot, replace(seen, started=gpu[1] if gpu else None), device=device, **doing)
        who = {"generation": head.generation, "node_id": node, "incarnation": self.incarnation(node)}
        hang_report = sightings_kit.report_of(
            worker, number=1 + (said.number if said is not None else 0), alarm=alarm, **who
        )
        self.put(self.keys.key(HangReport, head.generation, node), hang_report)
        kind = "alarm" if alarm else "withdrawn" if said is not None and said.alarm else "look"
        self.lines.append(
            f"{kind}: {node}: rank {slot} in {phase} for {quiet_ms} ms, state {state}, {op} number {entered} {shape}"
            + (f", its GPU {gpu[0]} after it has started {gpu[1]}" if gpu else "")
        )
        return self

    def health(self, node: str, reason: str = "") -> Story:
        """Unfit for this reason, or fit again."""
        record = HostHealth(node_id=node, incarnation=self.incarnation(node), fit=not reason, reason=reason)
        self.put(self.keys.key(HostHealth, node), record)
        self.lines.append(f"health: {node} is {f'unfit: {reason}' if reason else 'fit'}")
        return self

    def stands(self, node: str, step: int | None = None, *, reach: int = 0, problem: str = "") -> Story:
        """Its workers pause at this step, or come no further than ``reach`` without pausing."""
        generation = self.newest_plan().generation
        record = Paused(
            generation=generation,
            node_id=node,
            incarnation=self.incarnation(node),
            reach=reach or step or 0,
            step=step,
            problem=problem,
        )
        self.put(self.keys.key(Paused, generation, node), record)
        where = f"stand still at step {step}" if step else problem or f"come no further than step {record.reach}"
        self.lines.append(f"workers of {node}: {where}")
        return self

    def told_to_end(self, *nodes: str, signal: str = "SIGTERM") -> Story:
        for node in nodes:
            notice = PreemptionNotice(
                node_id=node, incarnation=self.incarnation(node), reason=f"{signal} received", within_ms=25_000
            )
            self.put(self.keys.key(PreemptionNotice, node), notice)
        self.lines.append(f"told to end: {' '.join(nodes)} ({signal})")
        return self

    def has_saved(self, node: str, problem: str = "") -> Story:
        """What the last plan asked of it."""
        plan = self.newest_plan()
        record = SaveResult(
            generation=plan.generation,
            node_id=node,
            incarnation=self.incarnation(node),
            step=plan.recovery_step,
            origin=plan.recovery_origin,
            problem=problem,
        )
        self.put(self.keys.key(SaveResult, plan.generation, node), record)
        self.lines.append(f"{node} has written its part{f', but: {problem}' if problem else ''}")
        return self

    def last_words(self) -> Story:
        """Of an agent that ends now."""
        left = pending_writers(self.view, self.newest_plan())
        self.lines.append(
            f"=> end{f' without {chr(44).join(left)}' if left else ''}: {exit_for_ended_run(self.view).reason}"
        )
        return self

    def finds(self, node: str, failure_class: str, suspect: str | None, detail: str, **more: Any) -> Story:
        """Evidence of a detector: ``more`` as in ``Evidence``."""
        cause = self.cause(suspect, failure_class, detail, step=9)
        self.sees(node, cause, weight="primary", **more)
        shown = "".join(f", {name} {value}" for name, value in sorted(more.items()))
        self.lines.append(f"found by {node}: {failure_class}, {cause.headline()}{shown}")
        return self

    def bans(self, step: int, origin: int) -> Story:
        record = Banned(step=step, origin=origin, reason="not finite soon after it was restored")
        self.put(self.keys.key(Banned, step, origin), record)
        self.lines.append(f"banned: step {step} of origin {origin} ({record.reason})")
        return self

    def succeeds(self, *nodes: str) -> Story:
        generation = self.newest_plan().generation
        for node in nodes:
            done = Done(generation=generation, node_id=node, incarnation=self.incarnation(node))
            self.put(self.keys.key(Done, generation, node), done)
        self.lines.append(f"workers ended well: {' '.join(nodes)}")
        return self

    def operator(self, kind: Any, node: str) -> Story:
        head = self.view.newest_plan()
        generation = head.generation if head is not None else 0
        self.put(
            self.keys.key(NodeOverride, node),
            NodeOverride(node_id=node, kind=kind, generation=generation, reason="maintenance"),
        )
        self.lines.append(f"operator: {kind} {node} (seen generation {generation})")
        return self

    def operator_stops(self) -> Story:
        self.put(self.keys.key(StopRequest), StopRequest(reason="enough"))
        self.lines.append("operator: stop")
        return self

    def operator_rehearses(self, number: int = 1) -> Story:
        self.put(self.keys.key(Rehearsal), Rehearsal(number=number, generation=self.view.generation, reason="a try"))
        self.lines.append("operator: rehearse")
        return self

    def garbage(self, key: str, value: str) -> Story:
        self.text(key, value)
        self.lines.append(f"garbage in {key.removeprefix(self.keys.base)}: {value!r}")
        return self

    def ends(self, outcome: Any) -> Story:
        self.put(self.keys.key(Finished), Finished(outcome=outcome, exit_code=0, reason="told", generation=1))
        self.lines.append(f"finished: {outcome}")
        return self

    # -- decisions ----------------------------------------------------------------------------------------------------

    def decides(self, **observed: Any) -> Decision:
        """The decision, told; a plan is not yet written."""
        decision = decide(
            self.view, self.policy, ClockObservations(**observed), self.checkpointing, watched=self.watched
        )
        if observed:
            self.lines.append("seen: " + ", ".join(f"{k} {_plain(v)}" for k, v in sorted(observed.items())))
        self.lines += told(decision)
        return decision

    def commits(self, **observed: Any) -> Plan:
        """The decision must be a plan; it is written."""
        decision = self.decides(**observed)
        assert isinstance(decision, Commit), decision
        self.put(self.keys.key(Plan, decision.plan.generation), decision.plan)
        if decision.awaited is not None:
            self.put(self.keys.key(AwaitingUpdate), decision.awaited)
        return decision.plan

    def waits(self, **observed: Any) -> Wait:
        decision = self.decides(**observed)
        assert isinstance(decision, Wait), decision
        if (record := decision.record) is not None:
            self.put(self.keys.record_key(record), record)
        return decision


def started(*, nodes: str = "ab", standbys: str = "", **settings: Any) -> Story:
    """A run whose first generation has formed."""
    story = Story(min_nodes=len(nodes), max_nodes=len(nodes) + len(standbys) + 2, **settings)
    story.joins(*nodes, *standbys)
    if story.checkpointing.enabled:
        for node in (*nodes, *standbys):
            story.holds(node)
    story.commits()
    story.forms()
    return story


def _copy(text: str, place: Any, topology: str, *, ddp: bool, finite: bool) -> SnapshotInfo:
    """``RANK@STEP/ORIGIN``, then ``+part`` for each part that is there, if not all are. ``^HISTORY`` may follow."""
    text, _, history = text.partition("^")
    name, _, only = text.partition("+")
    rank, _, key = name.partition("@")
    step, _, origin = key.partition("/")
    parts = {p: f"{p} {key}{'' if ddp and p == 'shared' else f' {rank}'}" for p in ("shared", "own")}
    return copy_of(
        int(rank),
        int(step),
        origin=int(origin),
        has=tuple(only.split("+")) if only else ("shared", "own"),
        place=place,
        finite=finite,
        trust="unverified",
        topology=topology,
        history=int(history or 0),
        **{p: StatePart(digest=hashlib.md5(t.encode()).hexdigest(), length=100) for p, t in parts.items()},
    )


def _plain(value: Any) -> str:
    return " ".join(sorted(value)) if isinstance(value, frozenset) else str(value)


def told(decision: Decision) -> list[str]:
    match decision:
        case Wait():
            lines = [f"=> wait{' for a standby' if decision.for_standby else ''}: {decision.reason}"]
            lines += [f"   stops the workers of: {' '.join(decision.evicted)}"] if decision.evicted else []
            lines += [f"   pauses at step: {decision.pause_at}"] if decision.pause_at else []
            if isinstance(decision.record, Growth):
                return [
                    *lines,
                    f"   asks to grow: {' '.join(f'{n.slot}={n.incarnation}' for n in decision.record.nodes)}",
                ]
            if isinstance(decision.record, GrowthDeclined):
                return [*lines, f"   no growth: {decision.record.reason}"]
            if isinstance(decision.record, UpdateDeclined):
                return [*lines, f"   no update: {decision.record.reason or decision.record.outcome}"]
            if isinstance(decision.record, UpdateAccepted):
                return [*lines, f"   keeps the update: {decision.record.problem or 'it has passed'}"]
            if isinstance(decision.record, AwaitingUpdate):
                return [*lines, "   stops the workers"]
            return lines + ([f"   no rehearsal: {decision.record.reason}"] if decision.record else [])
        case Finished() as record:
            return [f"=> finish: {record.outcome} with {record.exit_code}: {record.reason}"]
        case Commit():
            return _plan_told(decision)


def _plan_told(decision: Commit) -> list[str]:
    plan = decision.plan
    slots = " ".join(f"{n.slot}={n.incarnation}" for n in plan.active)
    lines = [f"=> {plan.action} generation {plan.generation} (settle {decision.settle}): {slots}"]
    details = {
        "class": plan.failure_class,
        "verdict": plan.verdict if plan.verdict != "attributed" else "",
        "standby": " ".join(plan.standby),
        "quarantined": " ".join(f"{q.node_id}@{q.generation}" for q in plan.quarantined),
        "charged": " ".join(plan.charged),
        "dismissed": " ".join(plan.dismissed),
        "strikes": " ".join(s.node_id for s in plan.strikes),
        "streak": f"{plan.streak.count} x {plan.streak.signature}" if plan.streak.count else "",
        "outage": f"{plan.outage.failures} x" if plan.outage else "",
        "pause": f"{plan.pause_ms} ms" if plan.pause_ms else "",
        "resumes": _resumes(plan) if plan.recovery_step and plan.action != "stop" else "",
        "code version": str(plan.code.number) if plan.code else "",
        "trial": f"until step {plan.trial.until_step}" if plan.trial else "",
        "new job": "yes" if plan.is_new_job else "",
        "falls back": _falls_back(plan),
        "sets aside": "step {}/{}".format(*plan.set_aside) if plan.set_aside else "",
        f"writes step {plan.recovery_step}/{plan.recovery_origin}": " ".join(
            f"{rank}={node}" for rank, node in sorted(plan.writers.items())
        ),
        "exit code": str(plan.exit_code) if plan.exit_code is not None else "",
    }
    lines += [f"   {name}: {value}" for name, value in details.items() if value]
    return [*lines, f"   reason: {plan.reason}"]


def _resumes(plan: Plan) -> str:
    sources = " ".join(f"{slot}={source}" for slot, source in sorted(plan.recovery_source.items()))
    return f"step {plan.recovery_step}/{plan.recovery_origin} from {sources}, {plan.trust}, captures as {plan.origin}"


def _falls_back(plan: Plan) -> str:
    back = plan.fallback
    told = [
        f"{back.steps_made} steps are made again" if back.steps_made else "",
        "direct" if back.direct else "",
        "hands off" if back.hands_off else "",
        f"the resume has failed {back.failures} times" if back.failures else "",
    ]
    return ", ".join(part for part in told if part)


def watched(**settings: object) -> Story:
    """Return a started story whose workers are watched for hangs."""
    story = started(**settings)  # type: ignore[arg-type]
    story.watched = True
    return story
