"""What the workers of a node could not restore is logged once, and kept for the status while it holds."""

from dataclasses import replace
from types import SimpleNamespace

from lmres.link.messages import CannotSeek
from lmres.policy.schema import Policy
from lmres.rendezvous.agent.reporting.protection import MAX_LOGGED_WARNINGS, ResumeWarningReporter
from tests.support.messages import mentions

CONTINUES = "after a failure the run resumes, but not exactly (level state): "


def node(accept="any"):
    policy = Policy(schema_version=1)
    policy = replace(policy, recovery=replace(policy.recovery, accept=accept))
    reporter = ResumeWarningReporter(SimpleNamespace(policy=policy, me=SimpleNamespace(node_id="a"), wake=lambda: None))

    def say(reason, rank=0, generation=1):
        reporter.on_worker_message(generation, rank, CannotSeek(reason))
        return reporter.record and (reporter.record.generation, reporter.record.warning.removeprefix(CONTINUES))

    return say


def test_one_line_for_all_ranks_and_generations(caplog):
    say = node()
    assert say("no source", rank=1) == say("no source on rank 0") == (1, "no source")
    assert say("no source", generation=2) == say("late", generation=1) == (2, "no source")
    assert caplog.messages == [CONTINUES + "no source"]


def test_it_ends_when_no_rank_has_a_reason():
    say = node()
    assert say("") is None
    assert say("map") == say("recursion", rank=1) == (1, "map")
    assert say("") == (1, "recursion") and say("", rank=1) == (1, "")


def test_a_program_can_neither_fill_nor_forge_the_log(caplog):
    say = node()
    for number in range(2 * MAX_LOGGED_WARNINGS):
        assert say(f"object\n{number}") == (1, f"object {number}")
    assert len(caplog.messages) == MAX_LOGGED_WARNINGS


def test_by_default_the_warning_says_what_a_failure_leads_to():
    _, warning = node("equivalent")("map")
    assert mentions(warning, "own checkpoint", "state in files", "map", "recovery.accept: any")


def test_a_run_that_must_be_exact_would_end():
    assert node("exact")("map") == (
        1,
        "after a failure the run stops, because recovery.accept is exact and an exact resume is not possible: map",
    )
