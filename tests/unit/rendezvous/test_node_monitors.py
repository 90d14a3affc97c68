"""The control thread judges the vault's findings, because it owns the records. A bad finding never ends it."""

import threading
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from lmres.gemini import vault_events
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.rendezvous.agent.monitors.node_monitors import NodeMonitors
from lmres.rendezvous.protocol.plan import Cause
from lmres.rendezvous.protocol.planner import corruption
from tests.contract.rendezvous.agent_kit import ME, context

OUTCOME: Any = SimpleNamespace(plan=None, look=None, slot=0)
PLAN = SimpleNamespace(generation=3, origin=3, from_generation=2)
FOUND = vault_events.CorruptionFound(
    check="state",
    key=SnapshotKey(5, 3),
    groups=((0,), (1,)),
    ranks=(),
    what="",
    trusted=SnapshotKey(4, 3),
    then=3,
    step=5,
    origin=3,
)


class Bench:
    def __init__(self) -> None:
        self.evidence: list[corruption.CorruptionEvidence] = []
        self.events: list[dict[str, Any]] = []
        self.pokes = 0
        view = SimpleNamespace(newest_plan=lambda: PLAN, plans_after=lambda generation: (), member=lambda node_id: None)
        agent = SimpleNamespace(group_records=view, me=ME, cache=SimpleNamespace(leases=None))
        worker_group = SimpleNamespace(
            generation=3, faults=SimpleNamespace(add=lambda cause, at_ms, charge: self.evidence.append(charge))
        )
        events = SimpleNamespace(
            emit=lambda event, generation, **fields: self.events.append({"event": event, **fields})
        )
        shared = context(agent=agent, events=events, guardian=Mock(), attaches_to_workers=False, wake=self.poke)
        self.detectors = NodeMonitors(shared, worker_group)  # type: ignore[arg-type]

    def poke(self) -> None:
        self.pokes += 1


def test_a_finding_waits_for_the_control_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    bench, threads = Bench(), []

    def charges(found: Any, **more: Any) -> tuple[corruption.CorruptionEvidence, ...]:
        threads.append(threading.current_thread())
        cause = Cause(failure_class="silent_corruption", node_id="b", incarnation="i", host="h", detail="differs")
        return (corruption.CorruptionEvidence(cause=cause, reaction="report", attributed=True),)

    monkeypatch.setattr(corruption, "evidence_from_vault", charges)
    vault = threading.Thread(target=lambda: bench.detectors.report_corruption(FOUND))
    vault.start()
    vault.join()
    assert bench.pokes == 1 and bench.evidence == [] and threads == []
    bench.detectors.on_cycle(OUTCOME, None)
    bench.detectors.on_cycle(OUTCOME, None)
    assert threads == [threading.current_thread()] and len(bench.evidence) == 1


def test_a_finding_of_an_old_generation_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench()
    monkeypatch.setattr(corruption, "evidence_from_vault", lambda found, **more: pytest.fail("not asked"))
    bench.detectors.report_corruption(replace(FOUND, origin=2))
    bench.detectors.on_cycle(OUTCOME, None)
    assert bench.evidence == [] and bench.events == []


def test_a_finding_that_can_not_be_judged_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench()
    monkeypatch.setattr(corruption, "evidence_from_vault", Mock(side_effect=IndexError))
    for _ in range(2):
        bench.detectors.report_corruption(FOUND)
        bench.detectors.on_cycle(OUTCOME, None)
    assert [(e["event"], e["parts"]) for e in bench.events] == [("protection_off", ["corruption"])]
