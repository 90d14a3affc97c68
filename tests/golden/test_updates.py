"""Decisions about ``lmres update``, its trial, and the wait for an update."""

from dataclasses import replace
from typing import Any

from lmres.observer.updates import update_result
from lmres.rendezvous.agent.trial_monitor import _lost_steps_problem
from lmres.rendezvous.protocol.levels import ReportedResume
from lmres.rendezvous.protocol.planner.fallback import RESUME_ERROR
from lmres.rendezvous.protocol.planner.restarts import next_version_number
from lmres.rendezvous.protocol.records import CodeStaged, Rollback, TrialReport, Update
from tests.golden.story import Golden, Story, started


def asks(story: Story, **options: Any) -> None:
    plan = story.newest_plan()
    version = next_version_number(story.view, plan)
    request = Update(number=story.revision, generation=plan.generation, reason="an edit", version=version, **options)
    story.put(story.keys.key(Update), request)
    story.lines.append(" ".join(["operator: update", *options]))


def reports(story: Story, kind: type, nodes: str, **fields: Any) -> None:
    for node in nodes:
        record = kind(generation=story.view.generation, node_id=node, incarnation=story.incarnation(node), **fields)
        story.put(story.keys.record_key(record), record)


def stages(story: Story, nodes: str, changed: str = "train.py", problem: str = "") -> None:
    fields = {"changes_digest": changed, "changed": tuple(changed.split()), "problem": problem}
    reports(story, CodeStaged, nodes, number=story.view.get(Update).number, **fields)
    story.lines.append(f"staged on {' '.join(nodes)}: {problem or changed or 'no change'}")


def hold(story: Story, nodes: str, *keys: str) -> None:
    for node in nodes:
        story.holds(node, *(f"{rank}@{key}" for key in keys for rank in (0, 1)))


def on_trial(**settings: Any) -> Story:
    """A run without restarts left, whose update has restored step 10."""
    story = started(standbys="s", checkpointing=True, **settings)
    asks(story)
    stages(story, "abs")
    story.stands("a", 10).stands("b", 10)
    hold(story, "abs", "10/1")
    story.lines.clear()
    story.commits(step=10)
    return story.forms(restarts_left={"a": 0, "b": 0})


def waiting(**settings: Any) -> Story:
    story = started(standbys="s", checkpointing=True, wait_for_update_s=60.0, no_progress_limit=1, **settings)
    story.lines.clear()
    story.raises("a", "ValueError", "a bad sample", step=40)
    hold(story, "abs", "10/1")
    story.waits()
    return story


def fix_on_trial(**options: Any) -> Story:
    story = waiting()
    story.lines.clear()
    asks(story, **options)
    reports(story, CodeStaged, "ab", number=story.view.get(Update).number, longest_start_ms=9000, longest_step_ms=1000)
    story.commits()
    return story.forms()


def outcome(story: Story) -> str:
    return update_result(story.view, story.view.get(Update), "run").outcome


def test_updates_that_restart_nothing(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    asks(story)
    stages(story, "a")
    story.waits(step=5)
    story.waits(step=5, staging_overdue=True)
    for first, second, problem in (("train.py", "", ""), ("", "", ""), ("train.py", "train.py", "a syntax error")):
        asks(story)
        stages(story, "a", first)
        stages(story, "b", second, problem)
        story.waits(step=5)
    asks(story, dry_run=True)
    stages(story, "ab")
    story.waits(step=5)
    assert story.waits(step=5).is_steady


def test_an_accepted_update_is_inherited_and_other_restarts_wait_for_it(golden: Golden) -> None:
    story = golden(on_trial())
    story.operator("drain", "b").operator_rehearses()
    assert not story.waits(step=12).pause
    reports(story, TrialReport, "ab", has_passed=True)
    story.waits(step=15)
    story.goes("b")
    hold(story, "as", "15/2")
    story.commits(step=16)


def test_a_resume_is_retried_in_a_trial_and_then_rolled_back(golden: Golden) -> None:
    story = golden(on_trial())
    for _ in range(3):
        story.raises("a", RESUME_ERROR, "the loop was not found", step=10, on_way_back=True)
        hold(story, "abs", "10/1")
        plan = story.commits()
        story.forms()
    assert plan.run_failures is None


def test_a_snapshot_within_a_trial_does_not_prevent_its_rollback(golden: Golden) -> None:
    story = golden(on_trial(node_strikes=1, no_progress_limit=1))
    story.exits("a", -11, step=12)
    hold(story, "abs", "10/1", "12/2")
    story.commits()


def test_the_code_follows_the_only_snapshot(golden: Golden) -> None:
    story = golden(on_trial())
    story.goes("b")
    hold(story, "as", "12/2")
    story.waits()
    story.commits()


def test_a_stop_during_a_trial_saves_the_previous_version(golden: Golden) -> None:
    story = golden(on_trial(directory="/files"))
    story.operator_stops()
    hold(story, "abs", "10/1")
    story.commits(step=12)


def test_a_preemption_during_a_trial_rolls_it_back(golden: Golden) -> None:
    story = golden(on_trial())
    story.told_to_end("b")
    hold(story, "abs", "10/1")
    story.commits(step=12, leaving="pause")


def test_a_program_that_finishes_during_a_trial_is_accepted(golden: Golden) -> None:
    story = golden(on_trial())
    story.succeeds("a", "b")
    story.waits()
    story.decides()


def test_a_rollback_reads_the_disk_only_on_request() -> None:
    story = started(checkpointing=True)
    for number, from_disk in ((1, None), (2, True)):
        request = Rollback(number=number, generation=number, step=10, reason="a spike", from_disk=from_disk)
        story.put(story.keys.key(Rollback), request)
        hold(story, "ab", "10/1")
        assert story.commits().code_version.number == number
        story.forms()


def test_a_wait_survives_a_lost_host_and_a_failed_update(golden: Golden) -> None:
    story = golden(waiting())
    story.goes("b").waits()
    asks(story)
    stages(story, "as")
    story.commits()
    story.forms().raises("a", "ValueError", "still bad", step=40)
    hold(story, "as", "10/1")
    story.commits()
    hold(story, "as", "10/1")
    story.waits(late=frozenset("as"))
    story.commits(update_wait_over=True)


def test_a_signal_during_a_wait_sets_the_state_aside(golden: Golden) -> None:
    story = golden(waiting())
    story.told_to_end("a", "b")
    story.commits(leaving="pause")


def test_a_wait_keeps_the_snapshot_of_a_program_with_own_checkpoints(golden: Golden) -> None:
    story = golden(on_trial(wait_for_update_s=60.0))
    story.forms().has_own_checkpoint()
    reports(story, TrialReport, "ab", has_passed=True)
    story.waits(step=15)
    story.raises("a", "ValueError", "a bug", step=500)
    hold(story, "abs", "499/2")
    story.commits()
    story.forms().raises("a", "ValueError", "a bug", step=500)
    hold(story, "abs", "499/2")
    story.waits()
    asks(story)
    stages(story, "ab")
    assert story.commits().recovery_step == 499


def test_the_trial_of_a_fix_has_time_limits_only_on_request() -> None:
    for requested_ms, limit_ms in ((None, 0), (7000, 7000)):
        trial = fix_on_trial(step_timeout_ms=requested_ms).newest_plan().trial
        assert (trial.start_timeout_ms, trial.step_timeout_ms) == (limit_ms, limit_ms)


def test_an_exception_without_restarts_left_starts_the_wait(golden: Golden) -> None:
    story = golden(started(checkpointing=True, wait_for_update_s=60.0))
    story.forms(restarts_left={"a": 0}).raises("a", "ValueError", "a bug", step=40)
    hold(story, "ab", "39/1")
    story.waits()
    assert story.commits(update_wait_over=True).exit_code == 1


def test_a_kill_without_restarts_left_starts_no_wait() -> None:
    story = started(checkpointing=True, wait_for_update_s=60.0)
    story.forms(restarts_left={"a": 0}).exits("a", -9, step=40)
    hold(story, "ab", "39/1")
    assert story.commits().exit_code == 1


def test_checkpoints_of_rejected_code_are_avoided_until_its_last_step() -> None:
    story = on_trial(node_strikes=9)
    plans = []
    for step, key in ((14, "10/1"), (12, "12/3"), (16, "16/4")):
        story.exits("a", -9, step=step)
        hold(story, "abs", key)
        plans.append(story.commits())
        story.forms()
    assert [plan.repeats_rejected_steps for plan in plans] == [True, True, False]
    assert [plan.rejected_code is not None for plan in plans] == [True, False, False]


def test_the_trial_of_a_fix_is_repeated_while_there_are_standbys(golden: Golden) -> None:
    story = golden(fix_on_trial())
    story.goes("b")
    hold(story, "as", "10/1")
    assert story.commits().trial.until_step == 45
    story.forms().goes("s")
    hold(story, "a", "10/1")
    story.commits()
    assert story.view.awaited_update() is not None


def test_a_signal_during_the_trial_of_a_fix_sets_the_state_aside(golden: Golden) -> None:
    story = golden(fix_on_trial())
    story.told_to_end("a", "b", "s")
    hold(story, "abs", "10/1", "12/2")
    assert story.commits(leaving="pause").set_aside == (10, 1)


def test_a_standby_takes_over_the_wait_of_the_only_active_node(golden: Golden) -> None:
    story = golden(started(nodes="a", standbys="s", checkpointing=True, wait_for_update_s=60.0, no_progress_limit=1))
    story.raises("a", "ValueError", "a bug", step=40).holds("a", "0@10/1").holds("s", "0@10/1").waits()
    story.goes("a").commits()
    story.holds("s", "0@10/1").waits()
    asks(story)
    stages(story, "s")
    assert story.commits().recovery_step == 10


def test_a_fix_is_declined_rather_than_shrink_the_run(golden: Golden) -> None:
    story = golden(waiting(on_no_standby="shrink"))
    story.goes("s").goes("b")
    asks(story)
    stages(story, "a")
    assert "start another agent" in story.waits().record.reason
    assert story.commits(update_wait_over=True).set_aside == (10, 1)


def test_a_stop_saves_a_snapshot_of_the_trial_only_if_there_is_no_other() -> None:
    for keys, step, expected in ((("10/1", "12/2"), 10, "rolled_back"), (("12/2",), 12, "not_rolled_back")):
        story = on_trial(directory="/files")
        story.raises("a", "ValueError", "a bug", step=13).operator_stops()
        hold(story, "abs", *keys)
        plan = story.commits()
        assert (plan.recovery_step, plan.set_aside, outcome(story)) == (step, None, expected)


def test_an_update_that_resumes_from_an_older_step_is_rolled_back(golden: Golden) -> None:
    story = golden(on_trial())
    resume = ReportedResume(level="own_checkpoint", step=8, reason="the program loaded its own checkpoint")
    assert not _lost_steps_problem(story.newest_plan(), replace(resume, level="state"))
    reports(story, TrialReport, "a", problem=_lost_steps_problem(story.newest_plan(), resume))
    hold(story, "abs", "10/1")
    story.commits()
    assert outcome(story) == "rolled_back"


def test_an_update_waits_for_a_kept_checkpoint_that_would_fall_into_its_trial(golden: Golden) -> None:
    story = golden(started(checkpointing=True, directory="/files"))
    story.checkpointing = replace(story.checkpointing, keep_every=100)
    asks(story)
    stages(story, "ab")
    assert [story.waits(step=step).pause for step in (93, 94, 99, 100)] == [True, False, False, True]


def test_a_failed_version_stays_if_it_has_replaced_the_snapshot(golden: Golden) -> None:
    story = golden(on_trial())
    story.forms().raises("a", "ValueError", "a bug", step=13)
    hold(story, "abs", "12/2")
    story.waits()
    assert outcome(story) == "not_rolled_back"
    assert story.commits().code_version.number == 2
