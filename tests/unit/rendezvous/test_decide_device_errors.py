"""Which errors of GPUs and of NCCL lead to a node, and which end the run."""

from dataclasses import replace

import pytest

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.plan import ExceptionInfo, FailureStreak, Fallback, Plan
from lmres.rendezvous.protocol.planner.fallback import RESUME_ERROR, exit_code_for
from tests.golden.story import Story, started
from tests.unit.rendezvous.fallback_kit import after, cause
from tests.unit.scout.device_messages import MESSAGES, WATCHDOG, cublas

ECC, ASSERT, ILLEGAL = (MESSAGES[origin][0] for origin in ("hardware", "program", "unclear"))


def fail(story: Story, step: int, **messages: str) -> Plan:
    """The workers of these nodes fail, in this order."""
    for node, message in messages.items():
        story.raises(node, "RuntimeError", message, step=step)
    plan = story.commits()
    if plan.action != "stop":
        story.forms()
    return plan


def quarantined(plan: Plan) -> list[str]:
    return [q.node_id for q in plan.quarantined]


@pytest.fixture
def story() -> Story:
    return started(standbys="c")


@pytest.mark.parametrize("origin", MESSAGES)
def test_errors_that_keep_coming_on_one_node(story: Story, origin: str) -> None:
    plans = [fail(story, step, b=MESSAGES[origin][0]) for step in (10, 50)]
    is_struck = origin in ("hardware", "unclear")
    assert [s.node_id for s in plans[0].strikes] == quarantined(plans[1]) == ["b"] * is_struck


def test_an_assert_ends_the_run_whichever_call_or_step_meets_it(story: Story) -> None:
    met = [(10, ASSERT), (11, cublas("EXECUTION_FAILED")), (10, WATCHDOG + ASSERT)]
    plans = [fail(story, step, b=message) for step, message in met]
    assert (plans[-1].action, plans[-1].exit_code, quarantined(plans[-1])) == ("stop", ExitCode.NO_PROGRESS, [])


def test_an_illegal_access_on_all_nodes_is_the_programs(story: Story) -> None:
    plans = [fail(story, 10, b=ILLEGAL, a=ILLEGAL) for _ in range(3)]
    assert [p.strikes for p in plans] == [()] * 3
    assert (plans[-1].exit_code, quarantined(plans[-1])) == (ExitCode.NO_PROGRESS, [])


def test_an_illegal_access_that_wanders_leads_to_no_node(story: Story) -> None:
    plans = [fail(story, 10 * (i + 1), **{node: ILLEGAL}) for i, node in enumerate("ababa")]
    assert quarantined(plans[-1]) == []


def test_an_illegal_access_that_follows_the_slot_to_a_standby_ends_the_run(story: Story) -> None:
    plans = [fail(story, 10, **{node: ILLEGAL}) for node in "bbc"]
    assert [p.action for p in plans] == ["restart", "replace", "stop"]
    assert plans[-1].exit_code == ExitCode.NO_PROGRESS
    assert [quarantined(p) for p in plans] == [[], ["b"], []]


def test_an_illegal_access_at_one_step_uses_up_no_standbys() -> None:
    story = started(standbys="cd", no_progress_limit=9)
    plans = [fail(story, 10, **{node: ILLEGAL}) for node in "bbcccc"]
    assert [(p.action, p.strikes, p.quarantined) for p in plans[2:]] == [("restart", (), ())] * 4
    assert "b" in plans[-1].standby


def test_an_illegal_access_of_the_standby_at_another_step_clears_no_node(story: Story) -> None:
    last = [fail(story, step, **{node: ILLEGAL}) for node, step in (("b", 10), ("b", 10), ("c", 50))][-1]
    assert (quarantined(last), [s.node_id for s in last.strikes]) == (["b"], ["c"])


def test_a_broken_gpu_explains_the_errors_of_its_peers(story: Story) -> None:
    assert [s.node_id for s in fail(story, 10, a=ILLEGAL, b=ECC).strikes] == ["b"]


@pytest.mark.parametrize(("message", "count", "failures"), [(ECC, 9, 0), (ILLEGAL, 2, 0), (ILLEGAL, 3, 1)])
def test_a_bad_gpu_during_the_resume_counts_against_its_node_not_the_state(message: str, count: int, failures: int):
    raised = ExceptionInfo(type_name="RuntimeError", message=message)
    failure = cause(failure_class="process_crash", exception=raised, on_way_back=True)
    choice = after(failure, streak=FailureStreak(signature="s", count=count, after_restore=True))
    assert (choice.is_counted, replace(choice.fallback, hands_off=False, withheld_steps=None)) == (
        not failures,
        Fallback(failures=failures),
    )


def test_a_broken_gpu_does_not_end_the_run_as_the_programs_fault() -> None:
    failure = cause(exception=ExceptionInfo(type_name="RuntimeError", message=ECC))
    assert exit_code_for(failure, ExitCode.NO_PROGRESS) == ExitCode.INFRASTRUCTURE_LOST


def test_a_broken_gpu_that_our_restore_meets_counts_against_its_node() -> None:
    choice = after(cause(exception=ExceptionInfo(type_name=RESUME_ERROR, message=ECC), on_way_back=True))
    assert (choice.is_counted, choice.fallback) == (True, Fallback())
