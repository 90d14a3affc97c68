from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

from lmres.observer.metrics import METRICS, MetricsAggregator
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome
from lmres.rendezvous.protocol.plan import Cause
from lmres.rendezvous.protocol.records import Lease, VaultSummary
from tests.support.repository import ROOT
from tests.support.samples import plan_of

PLAN = plan_of(
    2,
    {"s": "x"},
    action="replace",
    failure_class="node_lost",
    cause=Cause(failure_class="node_lost", node_id="a", incarnation="y", host="h", detail="lost", step=7),
)
KEEPING = VaultSummary(
    memory_bytes=10,
    memory_limit_bytes=100,
    safe_step=5,
    copies=2,
    copies_wanted=2,
    overhead={"steps": 0.01, "?": 1.0},
    is_write_failing=True,
)


def event(name: str, **fields: Any) -> dict[str, Any]:
    return {"event": name, "generation": 2, **fields}


def look(figures: MetricsAggregator, now_ms: int, step: int, standing: Any = "active") -> None:
    lease = Lease(incarnation="", counter=0, step=step, keeping=KEEPING)
    inputs = CycleInputs(now_ms=now_ms, waiting=False, workers_generation=2, restarts_left=3, lease=lease)
    figures.add_cycle(CycleOutcome(status=standing, waiting_for="", next_cycle_ms=500, plan=PLAN, slot=0), inputs, 0)


def test_a_standby_takes_the_slot_of_a_lost_node() -> None:
    """It has not seen the seven steps of the others, two of which are repeated."""
    figures = MetricsAggregator()
    figures.add_event(event("fault_detected", failure_class="node_lost", verdict="attributed"))
    plan = {"from_generation": 1, "to_generation": 2, "failure_class": "node_lost", "action": "replace"}
    figures.add_event(event("plan_committed", **plan))
    look(figures, 1_000, 5)
    figures.add_event(event("training_resumed", rank=0, step=6))
    look(figures, 2_000, 6)
    phases = dict.fromkeys(("detect", "decide", "stop", "rendezvous", "start", "first_step"), 0.5)
    figures.add_event(event("recovery_completed", restore_s=None, **{f"{name}_s": s for name, s in phases.items()}))
    look(figures, 6_000, 10)
    values = figures.values(6_250)
    assert values["lmres_faults_total"]["node_lost", "attributed"] == 1
    assert values["lmres_recoveries_total"]["node_lost", "replace"] == 1
    assert sum(values["lmres_recovery_seconds_total"].values()) == 3
    assert values["lmres_steps_total"] == {("new",): 3, ("repeated",): 2}
    assert values["lmres_training_seconds_total"] == {("new",): 3, ("repeated",): 1}
    assert values["lmres_active_seconds_total"] == {(): 5}
    assert values["lmres_goodput_ratio"] == {(): 0.6}
    assert values["lmres_heartbeat_age_seconds"] == {(): 0.25}
    assert values["lmres_role"]["active",] == 1 and sum(values["lmres_role"].values()) == 1
    assert values["lmres_checkpoint_failing"] == {(): 1}
    assert values["lmres_kept_step"] == {("restorable",): 5}
    assert values["lmres_lag_steps"] == {("restorable",): 0}, "at the time at which the vault was asked"
    assert values["lmres_protection_cost_ratio"] == {("steps",): 0.01}, "a worker can not add labels"


def test_a_value_has_the_labels_that_its_metric_declares() -> None:
    figures = MetricsAggregator()
    look(figures, 1_000, 5)
    figures.add_event(event("quorum_changed", members=[0, 1], quorum_id=3))
    figures.add_event(event("fault_detected", failure_class="of a newer version", verdict="attributed"))
    values = figures.values(1_000)
    declared = {metric.name: metric for metric in METRICS}
    assert values["lmres_faults_total"]["unknown", "attributed"] == 1
    for name, series in values.items():
        for labels in series:
            allowed = declared[name].labels.values()
            assert len(labels) == len(allowed) and all(
                value in each for value, each in zip(labels, allowed, strict=True)
            )


@pytest.mark.parametrize("needs_standby", [True, False])
def test_only_a_wait_that_a_standby_would_end_is_a_wait_for_a_node(needs_standby: bool) -> None:
    figures = MetricsAggregator()
    outcome = CycleOutcome(status="active", waiting_for="x", next_cycle_ms=500, alert=True, needs_standby=needs_standby)
    figures.add_cycle(outcome, CycleInputs(now_ms=0, waiting=True, workers_generation=2, restarts_left=3), 0)
    assert figures.values(0)["lmres_waiting_for_node"] == {(): needs_standby}


@pytest.mark.parametrize(
    ("keeping", "is_unprotected"), [(None, True), (replace(KEEPING, safe_step=None), True), (KEEPING, False)]
)
def test_a_node_without_a_snapshot_is_unprotected(keeping: VaultSummary | None, is_unprotected: bool) -> None:
    figures = MetricsAggregator()
    lease = Lease(incarnation="", counter=0, step=9, keeping=keeping)
    outcome = CycleOutcome(status="active", waiting_for="", next_cycle_ms=500, plan=PLAN, slot=0)
    figures.add_cycle(outcome, CycleInputs(now_ms=0, waiting=False, lease=lease), 0)
    assert figures.values(0)["lmres_unprotected"] == {(): is_unprotected}


def test_workers_that_have_not_restored_their_step_have_no_step_and_no_lag() -> None:
    figures = MetricsAggregator()
    look(figures, 1_000, 0)
    assert "lmres_step" not in figures.values(1_000) and not figures.values(1_000)["lmres_lag_steps"]


def test_standbys_spend_no_time_in_training() -> None:
    figures = MetricsAggregator()
    for now_ms in (0, 500, 1_000):
        look(figures, now_ms, 5, "standby")
    assert figures.values(1_000)["lmres_active_seconds_total"] == {(): 0}
    assert "lmres_step" not in figures.values(1_000)


@pytest.mark.parametrize(
    "path", ["docs/reference/metrics.md", "examples/grafana/lmres.json", "examples/grafana/alerts.yaml"]
)
def test_queries_use_metrics_that_exist(path: str) -> None:
    used = set(re.findall(r"\blmres_\w+", (ROOT / path).read_text(encoding="utf-8")))
    assert used and used <= {metric.name for metric in METRICS}


def test_a_rehearsal_is_no_recovery() -> None:
    figures = MetricsAggregator()
    plan = {"from_generation": 1, "to_generation": 2, "failure_class": "none", "action": "restart"}
    figures.add_event(event("plan_committed", rehearsal=True, **plan))
    phases = ("detect", "decide", "stop", "rendezvous", "start", "restore", "first_step")
    figures.add_event(event("recovery_completed", **{f"{name}_s": 0.5 for name in phases}))
    values = figures.values(0)
    assert sum(values["lmres_recovery_seconds_total"].values()) == sum(values["lmres_recoveries_total"].values()) == 0
