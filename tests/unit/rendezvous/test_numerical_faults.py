"""The plans that follow from numerical faults."""

import pytest

from lmres.link.messages import NumericalFault
from lmres.rendezvous.protocol.plan import ExceptionInfo
from tests.golden.story import started


def finds(story, step, node="b", *, since=None, until=None, files="", safe=None):
    """Report NaN, or with ``until`` a spike, and return the plan."""
    origin, since = story.newest_plan().origin, step - 2 if since is None else since
    trouble = NumericalFault(kind="spike" if until else "nonfinite", since=since, step=step, until=until or 0)
    cause = story.cause(node, "bad_numbers", f"in step {step}", step=step, trouble=trouble)
    story.sees("a", cause, weight="primary", attributed=bool(node), trusted=(since, origin) if until else None)
    for rank, name in enumerate(each.node_id for each in story.newest_plan().active):
        story.holds(name, f"{rank}@{safe or step - 1}/{origin}^1", files=files)
    for standby in story.view.standbys():
        story.holds(standby.node_id)
    plan = story.commits(holdings_overdue=frozenset("abs"))
    if plan.action != "stop":
        story.forms(restarts_left=dict.fromkeys("abs", 0))
    return plan


def test_the_strike_is_taken_back_if_nan_comes_again():
    story = started(checkpointing=True, on_nonfinite="skip")
    plan = finds(story, 16)
    assert (plan.recovery_step, plan.charged, [each.node_id for each in plan.strikes]) == (15, (), ["b"])
    plan = finds(story, 16)
    assert (plan.skipped, plan.strikes, len(plan.troubles)) == (((16, 16),), (), 1)
    assert finds(story, 17, since=16).skipped == ((16, 17),)
    assert story.exits("a", -9, step=30).holds("a", "0@29/4^1").holds("b", "1@29/4^1").commits().skipped == ((16, 17),)


def test_nan_from_a_peers_aborted_collective_gives_no_strike():
    story = started(checkpointing=True, on_nonfinite="skip")
    error = ExceptionInfo(type_name="DistBackendError", message="NCCL operation failed", hint="invalid_values")
    story.sees("a", story.cause("a", "unknown", error.message, step=16, exception=error), weight="secondary")
    plan = finds(story, 16)
    assert (plan.recovery_step, plan.strikes, plan.troubles) == (15, (), ())


def test_a_node_that_was_replaced_for_the_data_is_readmitted():
    story = started(checkpointing=True, on_nonfinite="retry").joins("s")
    finds(story, 17)
    assert [each.node_id for each in finds(story, 50).quarantined] == ["b"]
    plan = finds(story, 50, "s")
    assert (plan.exit_code, plan.quarantined) == (76, ())


def test_nan_at_a_step_that_was_finite_before_points_at_the_node_and_a_spike_does_not_excuse_it():
    story = started(checkpointing=True, on_nonfinite="skip", on_spike="skip").joins("s")
    finds(story, 100, safe=98)
    plan = finds(story, 99, safe=98)
    assert (plan.skipped, [each.node_id for each in plan.quarantined]) == ((), ["b"])
    story.holds("b")
    assert [each.node_id for each in finds(story, 5000, None, until=5010, safe=5040).quarantined] == ["b"]


def test_nan_at_ever_new_steps_is_bounded_if_nothing_becomes_safe():
    story = started(checkpointing=True, on_nonfinite="retry", bad_numbers_limit=2)
    assert [finds(story, step, None, safe=5).exit_code for step in (2000, 9000, 30_000)] == [None, None, 76]


def test_updates_that_the_restored_state_has_are_not_called_left_out():
    story = started(checkpointing=True, directory="/files", on_spike="skip")
    finds(story, 102, None, since=99, until=110, files="0@80/1^1 1@80/1^1", safe=150)
    plan = finds(story, 138, None, since=135, until=140, files="0@120/2^1 1@120/2^1", safe=180)
    assert (plan.recovery_step, plan.skipped) == (120, ((100, 110), (136, 157)))


def test_nan_that_no_rank_is_named_for_gives_no_strike_and_is_bounded():
    story = started(checkpointing=True, on_nonfinite="retry", bad_numbers_limit=2)
    plans = [finds(story, step, None) for step in (10, 20, 1500, 1510, 1520)]
    assert [(plan.exit_code, plan.strikes) for plan in plans] == [(None, ())] * 4 + [(76, ())]


def test_nan_in_a_step_that_is_left_out_ends_the_run():
    story = started(checkpointing=True, on_nonfinite="skip")
    assert [finds(story, 17).exit_code for _ in range(3)] == [None, None, 76]


def test_a_spike_that_comes_back_costs_twice_as_many_updates_up_to_a_bound():
    story, files = started(checkpointing=True, directory="/files", on_spike="skip"), "0@80/1^1 1@80/1^1"
    plan = finds(story, 100, None, since=97, until=197, files=files, safe=230)
    assert (plan.recovery_step, plan.skipped) == (80, ((98, 197),))
    for last in (297, 497):
        step = plan.skipped[0][1] + 1
        plan = finds(story, step, None, until=step + 3, files=files, safe=step + 40)
        assert (plan.recovery_step, plan.skipped) == (80, ((98, last),))
    plan = finds(story, 498, None, until=501, files=files, safe=540)
    assert (plan.exit_code, plan.recovery_step) == (76, 80)


def test_without_a_state_from_before_a_spike_nothing_is_left_out():
    plan = finds(started(checkpointing=True, on_spike="skip"), 100, None, until=110, safe=150)
    assert (plan.action, plan.recovery_step, plan.skipped) == ("restart", 150, ())


def leaves_to_program(story, step, *, reaction):
    """Report NaN with which the program trains on (``report``), or from which it has not recovered (``recover``)."""
    trouble = NumericalFault(kind="nonfinite", since=step - 1, step=step, is_left_to_program=True)
    cause = story.cause("b", "bad_numbers", f"in step {step}", step=step, trouble=trouble)
    return story.sees("a", cause, weight="primary", attributed=True, reaction=reaction)


def test_auto_takes_the_strike_back_and_remembers_that_the_program_causes_nan():
    story = started(checkpointing=True).joins("s")
    finds(story, 16)
    leaves_to_program(story, 16, reaction="report").exits("b", -9, step=30)
    plan = story.holds("a", "0@15/1^1").holds("b", "1@15/1^1").holds("s").commits()
    assert (plan.quarantined, len(plan.strikes)) == ((), 1), "only the crash counts"
    assert [each.is_left_to_program for each in plan.troubles] == [True]


@pytest.mark.parametrize(("step", "exit_code"), [(16, 76), (90, None)])
def test_auto_ends_the_run_only_for_steps_that_were_repeated(step, exit_code):
    story = started(checkpointing=True)
    finds(story, 16)
    leaves_to_program(story, step, reaction="recover")
    assert story.holds("a", "0@15/1^1").holds("b", "1@15/1^1").commits().exit_code == exit_code


def test_auto_leaves_nan_to_the_program_at_the_limit():
    story = started(checkpointing=True, bad_numbers_limit=2)
    plans = [finds(story, step, None) for step in (10, 20, 30)]
    assert [(plan.exit_code, plan.troubles[-1].is_left_to_program) for plan in plans] == [
        (None, False),
        (None, False),
        (None, True),
    ]
