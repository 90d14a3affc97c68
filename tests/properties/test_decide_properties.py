"""``decide`` for any small set of records, sensible or not: it never raises, does not depend on the order in which
records were read, and a plan that follows keeps the rules."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotInventory, StatePart, encode_topology
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.plan import Cause, FailureStreak, Plan, Quarantined, Strike
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit
from lmres.rendezvous.protocol.planner.resume import Checkpointing, valid_inventories
from lmres.rendezvous.protocol.records import (
    Banned,
    Done,
    Evidence,
    Finished,
    Formed,
    Gone,
    Member,
    NodeOverride,
    Ready,
    RunConfig,
    RunKeys,
    StopRequest,
)
from lmres.rendezvous.protocol.view import StoreView
from lmres.store.api import StoreEntry
from tests.support.samples import config_of, member_of, plan_of

KEYS = RunKeys(run="p")
NODES = st.sampled_from("abcde")
INCARNATIONS = st.sampled_from((1, 2))
SETS = st.frozensets(NODES, max_size=3)


def name(node: str, number: int) -> str:
    return f"{node}.{number}"


@st.composite
def configs(draw: st.DrawFn) -> tuple[str, Any]:
    low = draw(st.integers(1, 3))
    return KEYS.key(RunConfig), config_of(low, low + draw(st.integers(0, 2)))


@st.composite
def members(draw: st.DrawFn) -> tuple[str, Any]:
    node = draw(NODES)
    incarnation, domain = name(node, draw(INCARNATIONS)), draw(st.sampled_from("xy"))
    member = member_of(node, incarnation=incarnation, host="h", boot_id="boot", failure_domain=domain)
    return KEYS.key(Member, node), member


@st.composite
def gone(draw: st.DrawFn) -> tuple[str, Any]:
    node = draw(NODES)
    how = draw(st.sampled_from(("left", "lost", "refused")))
    return KEYS.key(Gone, node), Gone(
        node_id=node,
        incarnation=name(node, draw(INCARNATIONS)),
        how=how,
        reason="r",
        by="x",
        planned=draw(st.booleans()),
    )


@st.composite
def holds(draw: st.DrawFn) -> tuple[str, Any]:
    node = draw(NODES)
    kind = draw(st.sampled_from(("drain", "readmit")))
    return KEYS.key(NodeOverride, node), NodeOverride(
        node_id=node, kind=kind, generation=draw(st.integers(0, 3)), reason="r"
    )


@st.composite
def causes(draw: st.DrawFn) -> Cause:
    node = draw(NODES)
    return Cause(
        failure_class=draw(st.sampled_from(("process_crash", "user_exception", "unknown", "node_unhealthy"))),
        node_id=node,
        incarnation=name(node, draw(INCARNATIONS)),
        host="h",
        detail="d",
        rank=draw(st.none() | st.integers(0, 3)),
        exit_status=draw(st.none() | st.sampled_from((-9, 1))),
        step=draw(st.none() | st.integers(0, 2)),
    )


@st.composite
def evidence(draw: st.DrawFn) -> tuple[str, Any]:
    reporter, generation, number = draw(NODES), draw(st.integers(1, 3)), draw(st.integers(0, 2))
    record = Evidence(
        generation=generation,
        reporter=reporter,
        incarnation=name(reporter, 1),
        weight=draw(st.sampled_from(("primary", "ambiguous", "secondary"))),
        cause=draw(causes()),
        boot_id=draw(st.sampled_from(("", "boot"))),
        at_ms=draw(st.integers(0, 5)),
        fit=draw(st.booleans()),
        number=number,
    )
    return KEYS.key(Evidence, generation, reporter, number), record


@st.composite
def plans(draw: st.DrawFn) -> tuple[str, Any]:
    generation = draw(st.integers(1, 3))
    nodes = draw(st.lists(NODES, unique=True, min_size=1, max_size=3))
    return KEYS.key(Plan, generation), plan_of(
        generation,
        {n: name(n, draw(INCARNATIONS)) for n in nodes},
        action=draw(st.sampled_from(("start", "restart", "replace", "replace", "stop"))),
        quarantined=tuple(Quarantined(node_id=n, generation=generation, reason="r") for n in draw(SETS)),
        reason="r",
        dismissed=dict.fromkeys(draw(SETS), "r"),
        strikes=tuple(Strike(node_id=n, at_run_ms=0) for n in draw(SETS)),
        streak=FailureStreak(
            signature="unknown | several workers, no clear cause | step None", count=draw(st.integers(0, 3))
        ),
        exit_code=draw(st.none() | st.just(1)),
    )


@st.composite
def steps(draw: st.DrawFn) -> tuple[str, Any]:
    node, generation = draw(NODES), draw(st.integers(1, 3))
    incarnation = name(node, draw(INCARNATIONS))
    if draw(st.booleans()):
        return KEYS.key(Done, generation, node), Done(generation=generation, node_id=node, incarnation=incarnation)
    record = Ready(
        generation=generation,
        node_id=node,
        incarnation=incarnation,
        address="::1",
        master_port=1,
        restarts_left=draw(st.none() | st.integers(0, 1)),
    )
    return KEYS.key(Ready, generation, node), record


@st.composite
def copies(draw: st.DrawFn) -> SnapshotInfo:
    rank, step, origin = draw(st.integers(0, 2)), draw(st.integers(1, 2)), draw(st.integers(1, 2))
    return SnapshotInfo(
        rank=rank,
        step=step,
        origin=origin,
        shared=StatePart(digest=f"{step}{origin}0".zfill(32), length=1),
        own=StatePart(digest=f"{step}{origin}1{rank}".zfill(32), length=1),
        has=draw(st.sampled_from((("shared", "own"), ("shared", "own"), ("own",)))),
        place=draw(st.sampled_from(("memory", "durable"))),
        finite=draw(st.sampled_from((True, True, True, False))),
        trust="unverified",
        topology=encode_topology(nodes=draw(st.integers(1, 3)), local_world_size=1),
    )


@st.composite
def holdings(draw: st.DrawFn) -> tuple[str, Any]:
    node = draw(NODES)
    held = tuple(draw(st.lists(copies(), max_size=5)))
    return KEYS.key(SnapshotInventory, node), SnapshotInventory(
        node_id=node,
        incarnation=name(node, draw(INCARNATIONS)),
        generation=draw(st.integers(0, 3)),
        address="::1",
        port=1,
        copies=held,
        ever=draw(st.booleans()),
    )


OTHERS = st.sampled_from(
    (
        (KEYS.key(StopRequest), StopRequest(reason="r")),
        (KEYS.key(Formed, 1), Formed(generation=1, master_address="::1", master_port=1)),
        (KEYS.key(Finished), Finished(outcome="failed", exit_code=1, reason="r", generation=1)),
        (KEYS.key(Banned, 1, 1), Banned(step=1, origin=1, reason="r")),
        (KEYS.key(SnapshotInventory, "a"), "junk"),
        (KEYS.key(Plan, 4), "junk"),
        (KEYS.key(Member, "a"), "junk"),
        (KEYS.key(NodeOverride, "a"), "junk"),
    )
)
_OFTEN = members() | gone() | evidence() | plans() | holdings()
RECORDS = st.lists(_OFTEN | _OFTEN | members() | holds() | steps() | OTHERS, max_size=16)
POLICIES = st.builds(
    Recovery,
    node_strikes=st.integers(1, 2),
    no_progress_limit=st.integers(1, 3),
    on_no_standby=st.sampled_from(("wait", "shrink", "fail")),
)
OBSERVED = st.builds(
    ClockObservations,
    unconfirmed=SETS,
    silent=SETS,
    late=SETS,
    generation_ms=st.sampled_from((0, 10**6)),
    wait_over=st.booleans(),
    holdings_overdue=st.one_of(SETS, st.just(frozenset("abcde"))),
)


def view_of(entries: list[StoreEntry]) -> StoreView:
    view = StoreView(keys=KEYS)
    view.apply(entries, len(entries) + 1)
    return view


def entries_of(config: tuple[str, Any], records: list[tuple[str, Any]]) -> list[StoreEntry]:
    """As a store would hold them: each key once, with its last text."""
    found: dict[str, StoreEntry] = {}
    for revision, (key, record) in enumerate([config, *records], start=1):
        value = record if isinstance(record, str) else encode(record)
        found[key] = StoreEntry(key=key, value=value, create_revision=revision, mod_revision=revision)
    return list(found.values())


@pytest.mark.slow
@settings(max_examples=400)
@given(configs(), RECORDS, POLICIES, OBSERVED, st.booleans(), st.randoms(use_true_random=False))
def test_decide(
    config: Any, records: Any, policy: Recovery, observed: ClockObservations, keeps: bool, shuffled: Any
) -> None:
    entries, keeping = entries_of(config, records), Checkpointing(enabled=keeps)
    view = view_of(entries)
    decision = decide(view, policy, observed, keeping)
    assert decision == decide(view, policy, observed, keeping)
    shuffled.shuffle(entries)
    assert decision == decide(view_of(entries), policy, observed, keeping)
    if isinstance(decision, Commit):
        check_plan(view, decision.plan)
        check_state(view, decision.plan, observed, keeps)


def check_state(view: StoreView, plan: Plan, observed: ClockObservations, keeps: bool) -> None:
    """A plan that starts workers names a step that is there, once everybody has told."""
    head = view.newest_plan()
    assert plan.origin > (head.origin if head is not None else 0)
    if plan.action == "stop":
        return
    if not keeps:
        assert (plan.recovery_step, plan.recovery_origin, set(plan.recovery_source.values())) == (0, 0, {"none"})
        return
    generation = head.generation if head is not None else 0
    held = valid_inventories(view, generation)
    missing = {m.node_id for m in view.live_members()} - {h.node_id for h in held}
    assert missing <= observed.holdings_overdue | observed.silent
    assert all(h.generation == generation and view.is_live(h.node_id, h.incarnation) for h in held)
    assert all(c.origin < plan.origin for h in held for c in h.copies)
    if plan.recovery_step == 0:
        return
    key = (plan.recovery_step, plan.recovery_origin)
    there = [c for h in held for c in h.copies if c.key == key]
    assert {c.rank for c in there} >= set(range(there[0].world_size if plan.recovery_topology else len(plan.active)))
    assert key not in {(b.step, b.origin) for b in view.banned_snapshots()}
    assert set(plan.recovery_source) == {str(n.slot) for n in plan.active}


def check_plan(view: StoreView, plan: Plan) -> None:
    head = view.newest_plan()
    if head is None:
        assert plan.action == "start"
        return
    assert plan.generation == head.generation + 1
    assert plan.reason
    if plan.action == "stop":
        assert plan.exit_code in (1, 75, 76, 77)
        assert plan.active == head.active
        return
    assert plan.exit_code is None
    active = {n.node_id for n in plan.active}
    aside = {q.node_id for q in plan.quarantined}
    assert not set(plan.standby) & (active | aside | plan.dismissed.keys())
    assert set(plan.charged) <= active
    assert len(plan.charged) <= 1
    for node in plan.active:
        assert view.is_live(node.node_id, node.incarnation)
    assert (len(plan.active) < len(head.active)) == (plan.action == "shrink")
    if plan.action == "shrink":
        return
    changed = [(old, new) for old, new in zip(head.active, plan.active, strict=True) if old != new]
    assert bool(changed) == (plan.action == "replace")
    for old, new in changed:
        assert not view.is_live(old.node_id, old.incarnation) or old.node_id in aside | plan.dismissed.keys()
        assert new.node_id not in {n.node_id for n in head.active} or new.node_id == old.node_id
        assert view.quarantine_reason(new.node_id) is None
    assert replace(plan, plan_id="") != plan
