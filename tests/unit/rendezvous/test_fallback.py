"""Which resume strategy the next generation uses."""

from dataclasses import replace

import pytest

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.plan import ExceptionInfo, FailureStreak, Fallback
from lmres.rendezvous.protocol.planner.fallback import (
    NOT_EXACT,
    RESUME_ERROR,
    STATE_DAMAGED,
    STATE_MISMATCH,
    exit_code_instead_of_fallback,
    has_no_progress,
)
from tests.unit.rendezvous.fallback_kit import HEAD, NEW, after, cause

FAILED_WAYS = {
    "ours": cause(RESUME_ERROR, on_way_back=True),
    "exception": cause(on_way_back=True),
    "memory": cause(failure_class="out_of_memory", exception=None, exit_status=-9, on_way_back=True),
    "crash in the first step": cause(failure_class="process_crash", exception=None, exit_status=-11),
    "crash before attaching": cause(exception=None, step=None, on_way_back=True),
}


@pytest.mark.parametrize("failure", FAILED_WAYS.values(), ids=FAILED_WAYS)
def test_a_resume_is_tried_twice_and_then_directly_without_spending_a_restart(failure):
    rungs = [after(failure)]
    for _ in range(2):
        rungs.append(after(failure, rungs[-1].fallback))
    assert [(r.fallback.direct, bool(r.fallback.reason)) for r in rungs] == [
        (False, False),
        (True, False),
        (False, True),
    ]
    assert not any(r.is_counted for r in rungs)


def test_the_first_stall_of_a_resume_is_repeated_with_the_same_strategy():
    hang = cause(failure_class="hang", exception=None, exit_status=None, on_way_back=True)
    repeated = after(hang, Fallback(failures=1, hides_checkpoints=True))
    assert repeated.fallback == Fallback(failures=1, hides_checkpoints=True, had_internal_error=True)
    assert not repeated.is_counted and after(hang, repeated.fallback).fallback.direct


def test_a_new_step_resets_the_count():
    choice = after(cause(step=31), Fallback(failures=2, direct=True))
    assert (choice.fallback, choice.is_counted) == (Fallback(withheld_steps=(31, 31)), True)


@pytest.mark.parametrize("failure", [None, cause(exception=None, exit_status=-9, on_way_back=True)])
def test_a_replacement_or_a_kill_during_the_resume_keeps_the_strategy(failure):
    assert after(failure, Fallback(failures=2, direct=True)).fallback == Fallback(failures=2, direct=True)


def test_the_programs_own_failure_never_leads_down():
    own = FailureStreak(signature="own", count=2)
    assert after(cause(), streak=own).fallback == Fallback(hands_off=True, own_failure="own", withheld_steps=(0, 39))


def test_a_failure_that_returns_with_the_snapshots_leaves_the_run_unprotected():
    previous = Fallback(hands_off=True, withheld_steps=(0, 39))
    choice = after(cause(step=40), previous, streak=FailureStreak(signature="new", count=1))
    assert choice.fallback.stays_unprotected and choice.streak.count == 2
    assert not after(cause(step=45), previous, state=(40, 2)).fallback.hands_off


def test_the_last_attempt_after_a_storage_error_stays_protected():
    error = ExceptionInfo(type_name="OSError", message="[Errno 116] Stale file handle: 'shard-7.bin'")
    own = FailureStreak(signature="own", count=2)
    assert after(cause(exception=error), streak=own).fallback == Fallback(own_failure="own")


def test_an_older_state_gets_all_attempts_after_a_damaged_one():
    choice = after(cause(STATE_DAMAGED), Fallback(failures=2, direct=True), state=(20, 1))
    assert (choice.fallback, choice.is_counted) == (Fallback(), False)


@pytest.mark.parametrize("type_name", [STATE_MISMATCH, NOT_EXACT])
def test_useless_attempts_are_skipped_and_the_reason_has_the_whole_message(type_name):
    raised = ExceptionInfo(type_name=type_name, message="a has shape (1,)\nnot (2,)")
    assert "not (2,)" in after(cause(exception=raised)).fallback.reason


def test_the_policy_exact_has_no_direct_restore():
    assert after(cause(RESUME_ERROR), Fallback(failures=1), exact=True).fallback == Fallback(failures=2)


def test_a_replica_that_cannot_rejoin_eventually_stops_retrying():
    head, choice, counted = replace(HEAD, recovery_step=0, recovery_origin=0), None, []
    for _ in range(5):
        choice = after(cause(RESUME_ERROR, step=0), choice and choice.fallback, head=head, state=(0, 0))
        counted.append(choice.is_counted)
    assert counted == [False, False, False, True, True]


@pytest.mark.parametrize(
    ("failure", "exact", "is_new_job", "code"),
    [
        (cause(RESUME_ERROR), False, False, None),
        (cause(RESUME_ERROR), True, False, ExitCode.TRAINING_FAILED),
        (cause(NOT_EXACT), True, True, ExitCode.TRAINING_FAILED),
        (cause(STATE_MISMATCH), True, True, ExitCode.BAD_CONFIGURATION),
        (None, False, True, ExitCode.BAD_CONFIGURATION),
        (cause(), False, True, ExitCode.NO_PROGRESS),
        (cause(on_way_back=True), False, True, ExitCode.NO_PROGRESS),
    ],
)
def test_which_runs_end_instead_of_giving_up_their_state(failure, exact, is_new_job, code):
    assert exit_code_instead_of_fallback(failure, NEW, exact=exact, is_new_job=is_new_job) == code


@pytest.mark.parametrize(("status", "times"), [(1, 3), (-11, 3), (-9, 15), (-15, 15)])
def test_a_program_that_is_killed_from_outside_gets_more_attempts(status, times):
    found = cause(failure_class="process_crash", exit_status=status)
    assert [has_no_progress(found, FailureStreak(count=n), limit=3) for n in (times - 1, times)] == [False, True]
