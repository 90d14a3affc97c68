"""Agents report what their workers are doing after an alarm or an ambiguous failure. They share one store."""

from dataclasses import replace

from lmres.rendezvous.protocol.plan import Cause
from lmres.rendezvous.protocol.planner.hang_reports import HANG_REPORT_TIMEOUT_MS
from lmres.rendezvous.protocol.records import HostHealth
from lmres.scout.hangs.report import CollectiveRecord
from lmres.store.tcp.engine import StoreEngine
from tests.support import cycle_commands
from tests.support.messages import mentions
from tests.unit.rendezvous.kit import Node, evidence, generation, let, running
from tests.unit.scout.sightings_kit import group, report_of, worker

WATCH_MS = 1_500


def sees(
    node: Node, rank: int, *, alarm: bool, entered: int = 10, phase: str = "collective", quiet_ms: int = 9_000
) -> None:
    before = node.inputs.get("hang_report")
    mark = CollectiveRecord(number=entered, op="allreduce", shape="", step=5)
    waits = phase == "collective"
    seen = group(entered, entered - waits, ranks=(0, 1, 2), recent=(mark,))
    doing = worker(rank, seen, phase=phase, phase_ms=quiet_ms, quiet_ms=quiet_ms, timeout_ms=WATCH_MS)
    number = 1 + (before.number if before is not None else 0)
    node.see(hang_report=report_of(doing, node_id=node.name, number=number, alarm=alarm, timeout_ms=WATCH_MS))


def finds(node: Node, *, reaction: str, weight: str = "primary") -> None:
    me, before = node.agent.me, node.inputs.get("faults", ())
    cause = Cause(
        failure_class="unknown", node_id=me.node_id, incarnation=me.incarnation, host=me.host, detail="found", rank=0
    )
    found = replace(evidence(node, generation=1, weight=weight, reaction=reaction), cause=cause)
    node.see(faults=(*before, found))


def test_every_agent_is_asked_exactly_once() -> None:
    a, b, c = running(StoreEngine(), "a", "b", "c", watched=True)
    sees(a, 0, alarm=True)
    let(a, b, c, ms=250)
    assert (cycle_commands.look(a.outcome), cycle_commands.look(b.outcome), cycle_commands.look(c.outcome)) == (
        None,
        1,
        1,
    )
    sees(b, 1, alarm=False)
    let(b, a, c, ms=250)
    assert (cycle_commands.look(b.outcome), cycle_commands.look(c.outcome)) == (None, 1)
    sees(c, 2, alarm=False, entered=9, phase="user")
    let(c, a, b, ms=1_000)
    assert generation(a) == 2
    assert a.agent.view.newest_plan().cause.node_id == "c"


def test_an_alarm_that_is_withdrawn_is_forgotten() -> None:
    a, b, c = running(StoreEngine(), "a", "b", "c", watched=True)
    sees(a, 0, alarm=True)
    let(a, b, c, ms=500)
    sees(a, 0, alarm=False, entered=12)
    let(a, b, c, ms=HANG_REPORT_TIMEOUT_MS + 1_000)
    assert generation(a) == 1 and cycle_commands.look(b.outcome) is None
    sees(a, 0, alarm=True, entered=20)
    let(a, b, c, ms=500)
    assert cycle_commands.look(b.outcome) == 1, "and the time to answer begins anew"
    assert generation(a) == 1


def test_an_agent_that_missed_the_deadline_is_skipped_despite_new_alarms() -> None:
    """The agent waits for more evidence before it commits the plan. It must not wait for reports again in this time."""
    a, b, c = running(StoreEngine(), "a", "b", "c", watched=True)
    for _ in range(6):
        sees(a, 0, alarm=True)
        sees(b, 1, alarm=True)
        let(a, b, c, ms=WATCH_MS)
        if generation(a) > 1:
            break
    assert generation(a) == 2
    assert mentions(a.agent.view.newest_plan().reason, "no report", "c")


def test_an_ambiguous_failure_needs_reports_that_are_newer_than_it() -> None:
    a, b, c = running(StoreEngine(), "a", "b", "c")
    finds(a, reaction="report")
    let(a, b, c, ms=1_000)
    finds(a, reaction="recover", weight="secondary")
    let(a, b, ms=1_000)
    assert generation(a) == 1 and mentions(a.outcome.waiting_for, "heartbeat", "from c")
    let(a, b, c, ms=1_000)
    assert generation(a) == 2


def test_unhealthy_nodes_start_if_no_healthy_ones_join_in_time(engine: StoreEngine) -> None:
    a, b = Node(engine, "a"), Node(engine, "b")
    b.see(health=HostHealth(node_id="", incarnation="", fit=False, reason="disk: 40 MB free"))
    let(a, b, ms=5_000)
    assert generation(a) == 0 and mentions(a.outcome.waiting_for, "b", "unhealthy", "disk: 40 MB free")
    let(a, b, ms=8_000)
    assert generation(a) == 1
    assert "b is unhealthy" in a.agent.view.newest_plan().reason


def test_an_unhealthy_node_is_reported_once_for_each_reason() -> None:
    a, b = running(StoreEngine(), "a", "b")
    events: list[str] = []
    for reason in ("gpu: lost", "gpu: lost", "", "gpu: lost", "disk: full; gpu: lost"):
        b.see(health=HostHealth(node_id="", incarnation="", fit=not reason, reason=reason))
        events += _events(b, a)
    assert events == ["node_unhealthy"] * 2


def test_the_cause_of_a_plan_is_reported_once_if_it_names_only_a_node() -> None:
    a, b, c = running(StoreEngine(), "a", "b", "c")
    me = b.agent.me
    cause = Cause(failure_class="hang", node_id="b", incarnation=me.incarnation, host=me.host, detail="found")
    for failure_class in ("hang", "node_unhealthy"):
        before = generation(a)
        found = replace(evidence(b, generation=before), cause=replace(cause, failure_class=failure_class))
        b.see(faults=(*b.inputs.get("faults", ()), found))
        told = _events(b, a, c)
        assert generation(a) == before + 1 and told == [failure_class]


def test_an_excused_pause_is_never_reported_as_a_hang() -> None:
    """A plan for another reason came while a rank was still within its time limit."""
    a, b, c = running(StoreEngine(), "a", "b", "c", watched=True)
    sees(a, 0, alarm=True, quiet_ms=1_600)
    sees(c, 2, alarm=False, entered=9, phase="checkpoint_io", quiet_ms=100)
    sees(b, 1, alarm=False, quiet_ms=1_600)
    told = _events(a, b, c)
    assert generation(a) == 1 and told == []
    finds(b, reaction="recover")
    told = _events(b, a, c)
    assert generation(a) == 2 and told == ["unknown"]


def _events(*nodes: Node, ms: int = 2_000) -> list[str]:
    """Return the failure classes that the second agent reports in this time."""
    told = []
    for _ in range(0, ms, 250):
        for node in nodes:
            notes = node.round(after_ms=250).events
            told += [n.fields["failure_class"] for n in notes if n.event == "fault_detected" and node is nodes[1]]
    return told
