"""What an agent reports of a recovery, from the plans and the messages of its workers."""

import itertools
import json
import logging
from dataclasses import replace
from types import SimpleNamespace

import pytest

from lmres.link.messages import LinkReader
from lmres.rendezvous.agent.context import now_ms
from lmres.rendezvous.agent.recovery_cost import RecoveryCost
from lmres.rendezvous.agent.reporting import recoveries
from lmres.rendezvous.protocol.plan import Cause, Fallback, Plan
from tests.golden.story import started

BY_ITSELF = Fallback(reason="the resume failed", begins_again=True, failures=1)


class Agent:
    """An agent with ranks 0 and 1."""

    def __init__(self, *, is_replica=False, restores=0):
        self.plans, self.events = [], []
        view = SimpleNamespace(plans_after=lambda _: tuple(self.plans), scan=lambda _: ())
        context = SimpleNamespace(
            agent=SimpleNamespace(group_records=view),
            events=SimpleNamespace(emit=lambda event, generation, **fields: self.events.append((event, fields))),
            me=SimpleNamespace(node_id="a"),
            recovery_cost=RecoveryCost(),
            local_world_size=2,
            attaches_to_workers=True,
            is_quorum_mode=is_replica,
            wake=lambda: None,
        )
        self.reports = recoveries.RecoveryReporter(context)
        self._first: Plan = started().newest_plan()
        self.plan(restores=restores)

    def plan(self, *, made=0, restores=0, fallback=None, attached=True):
        number = len(self.plans) + 1
        plan = replace(self._first, generation=number, from_generation=number - 1, recovery_step=restores)
        self.plans.append(replace(plan, steps_made=made, fallback=fallback or Fallback()))
        self.worker_group = SimpleNamespace(
            generation=number, started_ms=now_ms(), stopped_ms=None, step=0 if attached else None, has_failure=False
        )
        self.worker_group.succeeded_generation = 0
        self.page = SimpleNamespace(in_loop=False)
        worker = SimpleNamespace(
            training_pid=1,
            reported=SimpleNamespace(is_seeking=False),
            progress=SimpleNamespace(read=lambda _: self.page),
        )
        self.worker_group.current = [worker]
        self.reports.on_plan(self.plans[-1])
        return self.say()

    def say(self, kind="", ranks=(0, 1), **fields):
        line = json.dumps({"kind": kind, **fields}).encode() + b"\n"
        for rank, message in itertools.product(ranks, LinkReader().feed(line)):
            self.reports.on_worker_message(len(self.plans), rank, message)
        self.reports.check(self.worker_group)
        return self

    def returns(self, level, step, reason=""):
        return self.say("level_reached", level=level, step=step, reason=reason).say("first_step", step=step + 1)

    def waits_long(self):
        self.worker_group.started_ms -= 2 * recoveries.FIRST_STEP_TIMEOUT_MS
        return self.say()

    def told(self, event, *names):
        return [tuple(fields[name] for name in names) for name, fields in self.events if name == event]

    @property
    def completed(self):
        return self.told("recovery_completed", "exact", "level", "steps_lost")

    @property
    def degraded(self):
        return self.told("resume_degraded", "from", "to", "steps_lost")


def test_a_recovery_is_exact_when_all_workers_have_said_so_and_made_a_step():
    agent = Agent().plan(made=30, restores=28).say("level_reached", level="exact", step=28)
    assert agent.waits_long().say("first_step", ranks=(0,), step=29).events == []
    assert agent.say("first_step", ranks=(1,), step=29).completed == [(True, "exact", 2)]
    assert agent.degraded == [] and [(r.generation, r.level) for r in agent.reports.records] == [(2, "exact")]


@pytest.mark.parametrize(("level", "step", "lost"), [("state", 28, 2), ("own_checkpoint", 29, 1)])
def test_a_lower_level_is_reported_once(level, step, lost, caplog):
    agent = Agent().plan(made=30, restores=28).returns(level, step, "weight differs")
    assert agent.completed == [(False, level, lost)] and agent.degraded == [("exact", level, lost)]
    assert sum("weight differs" in line for line in caplog.messages) == 1


@pytest.mark.parametrize(("is_seen", "start_s", "restore_s"), [(True, 9.0, 3.0), (False, 11.5, 0.5)])
def test_imports_are_part_of_the_start(is_seen, start_s, restore_s, monkeypatch):
    agent = Agent().plan(made=30, restores=28)
    began_ms = agent.worker_group.started_ms

    def at(seconds):
        monkeypatch.setattr(recoveries, "now_ms", lambda: began_ms + 1000 * seconds)
        return agent

    at(0).reports.on_group_formed(2)
    at(4).say("watch_status", armed=True)
    agent.page.in_loop = is_seen
    at(9).say()
    at(12).say("state_restored", step=28, source="local", bytes=1, duration_ms=500.0)
    at(13).returns("exact", 28)
    assert agent.told("recovery_completed", "start_s", "restore_s", "first_step_s") == [(start_s, restore_s, 1.0)]


def test_workers_that_report_no_level_are_not_called_exact():
    agent = Agent().plan(made=30, restores=28).say("level_reached", level="fine", step="x").say("first_step", step=29)
    assert agent.completed == [(False, "", None)] and agent.degraded == []


def test_a_repeated_step_lowers_the_level_later():
    agent = (
        Agent().plan(made=30, restores=28).returns("exact", 28).say("level_reached", level="state", step=29, reason="r")
    )
    assert agent.degraded == [("exact", "state", 2)] and len(agent.completed) == 1
    assert [(r.level, r.reason, r.steps_lost) for r in agent.reports.records] == [("state", "r", 2)]


def test_failed_attempts_report_nothing_and_their_steps_are_lost_once():
    agent = Agent().plan(made=30, restores=28).say("level_reached", level="exact", step=28)
    agent.plan(made=28, restores=28).plan(made=28, fallback=BY_ITSELF).say("program_began", step=20, loaded=True)
    assert agent.plan(made=0, fallback=BY_ITSELF).events == [] and agent.reports.records == ()
    agent.say("program_began", step=20, loaded=True).say("first_step", step=21)
    assert agent.degraded == [("exact", "own_checkpoint", 10)] and agent.completed == [(False, "own_checkpoint", 10)]
    assert agent.plan(made=23, restores=22).returns("exact", 22).completed[-1] == (True, "exact", 1)


def test_from_is_the_last_level_if_the_run_goes_further_down():
    agent = Agent().plan(made=30, restores=30).returns("state", 30).plan(made=31, restores=31).returns("state", 31)
    agent.plan(made=32, fallback=BY_ITSELF).say("program_began", step=0, loaded=False).say("first_step", step=1)
    assert agent.degraded == [("exact", "state", 0), ("exact", "state", 0), ("state", "start", 32)]


def test_a_new_job_that_continues_from_files_reports_its_level_but_no_recovery():
    agent = Agent(restores=100).returns("state", 100, "lr was changed")
    assert agent.degraded == [("exact", "state", None)] and agent.completed == []
    assert [(r.generation, r.level) for r in agent.reports.records] == [(1, "state")]
    fresh = Agent().waits_long().say("program_began", step=0, loaded=False).say("first_step", step=1)
    assert fresh.events == [] and fresh.reports.records == ()


def test_workers_without_our_parts_count_from_the_start():
    agent = Agent().plan(made=30, fallback=BY_ITSELF).say("first_step", step=1)
    agent.plan(made=40, fallback=BY_ITSELF, attached=False).reports.finish_attempt()
    assert [(to, lost) for _, to, lost in agent.degraded] == [("start", 30), ("start", 40)]
    assert agent.completed == [(False, "start", 30)]


def test_a_program_without_steps_is_reported_late_and_without_a_level():
    agent = Agent().plan()
    assert agent.events == [] and agent.waits_long().completed == [(False, "", None)]


def test_a_replica_loses_steps_only_if_no_other_has_the_state():
    agent = Agent(is_replica=True).plan(made=30, fallback=BY_ITSELF).returns("exact", 45)
    agent.plan(made=50, fallback=BY_ITSELF).plan(made=0).say("program_began", step=40, loaded=True).say(
        "first_step", step=1
    )
    assert agent.completed == [(True, "exact", 0), (False, "own_checkpoint", 10)]
    assert agent.degraded == [("exact", "own_checkpoint", 10)]


def test_a_recovery_begins_with_its_own_fault_and_not_with_an_earlier_report(monkeypatch):
    agent, clock = Agent(), [now_ms()]
    monkeypatch.setattr(recoveries, "now_ms", lambda: clock[0])
    for failure_class, later_ms in (("straggler", 3_600_000), ("process_crash", 500)):
        agent.reports.record_fault(1, "", failure_class)
        clock[0] += later_ms
    agent._first = replace(agent._first, failure_class="process_crash")
    agent.plan(made=30, restores=28).returns("exact", 28)
    assert agent.told("recovery_completed", "decide_s") == [(0.5,)]


@pytest.mark.parametrize(
    ("level", "said", "verified"),
    [
        ("exact", {"verified": "weights"}, "weights"),
        ("state", {"verified": "batches"}, "batches"),
        ("exact", {}, "none"),
        ("exact", {"verified": "everything"}, "none"),
        ("own_checkpoint", {"verified": "weights"}, "none"),
    ],
)
def test_a_recovery_says_what_was_compared(level, said, verified):
    agent = (
        Agent().plan(made=30, restores=28).say("level_reached", level=level, step=28, **said).say("first_step", step=29)
    )
    assert agent.told("recovery_completed", "verified") == [(verified,)]
    assert [record.verified for record in agent.reports.records] == [verified]


def test_later_evidence_reaches_the_record():
    agent = Agent().plan(made=30, restores=28).returns("exact", 28)
    agent.say("level_reached", level="exact", step=28, verified="batches").say("level_reached", level="state", step=29)
    assert [(record.level, record.verified) for record in agent.reports.records] == [("state", "batches")]


def test_the_log_counts_a_recovery_from_the_failure_that_stopped_the_training(caplog, monkeypatch):
    clock_ms = now_ms()
    monkeypatch.setattr(recoveries, "now_ms", lambda: clock_ms)
    caplog.set_level(logging.INFO, "lmres")
    agent = Agent().say("first_step", step=1).plan(made=9, restores=8)
    clock_ms += 30_000  # this attempt fails before its first step
    agent.plan(made=8, restores=8)
    clock_ms += 5_000
    agent.returns("exact", 8).plan(made=20, restores=19)
    clock_ms += 4_000
    agent.returns("exact", 19)
    first, second = (line for line in caplog.messages if line.startswith("recovered in"))
    assert first.startswith("recovered in 35.00 s") and "after 2 attempts" in first
    assert second.startswith("recovered in 4.00 s") and "attempts" not in second


@pytest.mark.parametrize(
    ("kind", "fields", "result"),
    [
        ("proof_ended", {"way": "writing back", "matching_steps": 4}, "level exact"),
        ("proof_ended", {"way": "writing back"}, "level exact (the "),
        ("level_reached", {"level": "state", "reason": "another batch"}, "level state"),
    ],
    ids=["verified", "only a batch", "lowered"],
)
def test_the_log_calls_a_resume_exact_only_once_it_is_verified(kind, fields, result, caplog):
    caplog.set_level(logging.INFO, "lmres")
    agent = Agent().plan(made=30, restores=28).returns("exact", 28)
    assert (
        "still being compared" in caplog.text and "exact" not in caplog.text and agent.completed == [(True, "exact", 2)]
    )
    agent.say(kind, step=28, **fields)
    (line,) = (line for line in caplog.messages if "the comparison of the repeated steps" in line)
    assert f"ended: {result}" in line


def test_a_failure_of_the_setup_is_not_dated_by_the_step_that_was_to_be_restored():
    node = {"node_id": "a", "incarnation": "1", "host": "a"}
    cause = Cause(failure_class="user_exception", detail="FileExistsError: out", step=21, **node)
    assert "step 21" in cause.headline()
    assert replace(cause, in_set_up=True).headline().endswith("FileExistsError: out, in the program's setup")
