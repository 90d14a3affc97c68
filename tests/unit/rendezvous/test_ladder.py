"""Which rung of the ladder the next generation uses."""

from dataclasses import replace

import pytest

from lmres.rendezvous.blame import FaultWitness
from lmres.rendezvous.ladder import MAX_FAILURES, NO_WAY_BACK, has_no_progress, next_fallback
from lmres.rendezvous.plan import Cause, ExceptionInfo, Fallback, Streak
from tests.golden.story import started

HEAD = started().exits("a", -9, step=30).commits()


def cause(*, on_way_back: bool, type_name: str = "ValueError") -> FaultWitness:
    raised = ExceptionInfo(type_name=type_name, message="")
    made = Cause(failure_class="user_exception", node_id="a", incarnation="a.1", host="h", detail="", exception=raised)
    return FaultWitness(weight="primary", revision=1, cause=replace(made, exit_status=1, on_way_back=on_way_back))


def after(first: FaultWitness | None, *, failures: int, step: int = 30) -> Fallback:
    head = replace(HEAD, recovery_step=step, fallback=Fallback(failures=failures))
    return next_fallback(head, first, Streak(count=1), limit=3)


def test_a_successful_restore_resets_the_count_of_failures() -> None:
    assert after(cause(on_way_back=False), failures=1) == Fallback()
    assert after(cause(on_way_back=True, type_name=NO_WAY_BACK), failures=1).hands_off
    assert after(cause(on_way_back=True, type_name=NO_WAY_BACK), failures=2).failures == 2, "so it uses up a restart"


def test_an_older_state_is_used_after_a_damaged_one() -> None:
    damaged = cause(on_way_back=True, type_name="lmres.errors.StateError")
    assert after(damaged, failures=0) == Fallback(failures=1)
    assert after(damaged, failures=1).reason, "the program starts by itself"


def test_a_start_without_a_restore_keeps_the_count() -> None:
    assert after(cause(on_way_back=False), failures=1, step=0).failures == 1


@pytest.mark.parametrize("failures", [MAX_FAILURES - 1, MAX_FAILURES])
def test_a_replacement_without_a_failure_keeps_the_rung(failures: int) -> None:
    found = after(None, failures=failures)
    assert (found.failures, found.hands_off) == (failures, failures == MAX_FAILURES)


@pytest.mark.parametrize(("status", "times"), [(1, 3), (-11, 3), (-9, 15), (-15, 15)])
def test_a_program_that_is_killed_from_outside_gets_more_attempts(status: int, times: int) -> None:
    found = replace(cause(on_way_back=False).cause, failure_class="process_crash", exit_status=status)
    assert [has_no_progress(found, Streak(count=n), limit=3) for n in (times - 1, times)] == [False, True]
