"""Choose how the workers start after a failure, so that a good state is given up last, and never without a copy.

======== ========================================================= ====================================================
failures what the workers do                                       when
======== ========================================================= ====================================================
0        seek the state's step in their loops, and restore it      after every failure
1        the same, but match the call sites loosely                the resume has failed once
2        restore the same state at the first forward (``direct``)  it has failed twice: the loop could not be found
3        start from the program's own checkpoint; without one the  ``direct`` has failed too, or the state does not fit
         run ends. Either way the state goes to files              the program
======== ========================================================= ====================================================

A resume has failed if the workers fail before their first new step, or find that they do not continue the same training
(``VERIFICATION_FAILED``). Then they choose the next way themselves, and none is ``direct``. That spends no restart. A new step
sets the count back to 0. A later failure that follows each restore at the same step leads to the last row at once:
``direct`` would only run the whole loop again on trained weights. So does a state of another number of ranks that the
workers can not reshard; the run then never asks them again.

A failure is the program's *own* if it came in a generation that restored nothing, if it first came long after its
restore (``blame.RESTORE_WINDOW_STEPS``), or if the run has already given up a state for it. It never leads down, and neither does
an error in the program's set-up or after its loop. Before an own failure ends the run with "no progress" (exit code
76), one attempt runs with nothing captured or watched in the workers (``hands_off``). Failures from outside (a signal,
a lost host, a stopped process) blame neither the program nor the resume, unless they keep coming. A broken GPU never
does, nor does the network (``network.py``).
"""

import signal
from dataclasses import dataclass, replace

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import describe_topology
from lmres.rendezvous.protocol.plan import Cause, FailureStreak, Fallback, Plan
from lmres.rendezvous.protocol.planner.blame import LOW_PROGRESS_STEPS, device_error_source
from lmres.scout.evidence import is_address_in_use
from lmres.scout.failures import failure_traits

RESUME_ERROR = "lmres.errors.ResumeError"
"""The exception type in the report of a worker that could not restore its state in this attempt."""
STATE_MISMATCH = "lmres.errors.StateMismatch"
"""That of a worker whose parameters have other names or shapes than those in the state."""
RESHARD_REFUSED = "lmres.errors.ReshardRefused"
"""That of a worker whose state is of another number of ranks, in a layout that can not be resharded."""
NOT_EXACT = "lmres.errors.NotExact"
"""That of a worker that would differ from a clean run, which the policy forbids."""
VERIFICATION_FAILED = "lmres.errors.Unproved"
"""That of a worker whose way to the step has failed its proof."""
STATE_DAMAGED = "lmres.errors.StateError"
"""That of a worker that found no complete copy of its state."""
_STATE_LOST = "lmres.quorum.epoch.StateLost"
"""That of a worker that must begin again, because all other replicas do."""
_PROGRAM_ERROR = "lmres.errors.ProgramError"
_CONFIG_ERROR = "lmres.errors.ConfigError"
DIRECT_AFTER_FAILURES = 2
MAX_FAILURES = 3
"""After this many failed resumes in a row, the state is given up."""
LOW_PROGRESS_LIMIT_FACTOR = 2
"""So many times the limit for equal failures may each gain only a step or two."""
EXTERNAL_LIMIT_FACTOR = 5
"""The limit for equal failures is this many times higher for failures from outside. They still count, because the
kernel may kill a program that needs too much memory, and this can not always be detected."""
_EXTERNAL_EXIT_STATUSES = frozenset(
    {0, *(-signal.Signals[f"SIG{name}"] for name in ("KILL", "TERM", "INT", "HUP", "QUIT", "XCPU"))}
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FallbackChoice:
    """How the next generation starts.

    ``is_counted``: the failure is the program's or its node's, so it spends a restart and may end the run.
    """

    fallback: Fallback
    streak: FailureStreak
    is_counted: bool = True


def next_fallback(
    newest: Plan, cause: Cause | None, streak: FailureStreak, state: tuple[int, int], *, limit: int, exact: bool = False
) -> FallbackChoice:
    """Return how the workers start after this first cause; None if nothing has failed.

    ``streak`` includes this failure. ``state``: step and origin of the newest restorable state. ``limit``: the number
    of equal failures after which the run ends. ``exact``: the policy allows no restore without seeking.
    """
    previous = newest.fallback
    reached_step, _ = state
    if cause is not None:
        reached_step = max(reached_step, cause.step or 0)
    has_stepped = reached_step > newest.recovery_step
    failures = 0 if has_stepped else previous.failures
    fallback = Fallback(failures=failures, direct=previous.direct and not has_stepped, own_failure=previous.own_failure)
    if cause is None:
        return FallbackChoice(fallback=fallback, streak=streak)

    is_outside_loop = cause.after_loop or (cause.in_set_up and newest.recovery_step)
    if is_outside_loop and not _is_resume_error(cause):
        return FallbackChoice(fallback=fallback, streak=streak)  # another resume would not help
    if is_verification_failure(cause):  # it may have repeated some steps well
        return _escalate(newest, cause, FailureStreak(), previous.failures + 1, exact=True)
    if _has_raised(cause, STATE_DAMAGED) and state < (newest.recovery_step, newest.recovery_origin):
        return reset_fallback(newest)  # the agent has banned that state, and the older one gets all attempts
    if is_reshard_refusal(cause) and newest.recovery_step:
        shape = describe_topology(str(newest.recovery_topology))
        return reset_fallback(
            newest, f"the state of step {newest.recovery_step} fits only {shape}: {full_headline(cause)}"
        )

    follows_restores = streak.after_restore and streak.is_late and not is_external(cause)
    is_repeated = follows_restores and streak.count >= max(2, limit - 1)
    if is_repeated or _has_raised(cause, NOT_EXACT) or (_has_raised(cause, STATE_MISMATCH) and newest.recovery_step):
        failures = MAX_FAILURES - 1  # another attempt would end in the same way
    elif failures >= MAX_FAILURES or not resume_failed(newest, cause, streak, limit=limit):
        if streak.count and not is_external(cause):  # the program has failed
            program_failure = fallback.own_failure if streak.after_restore else streak.signature
            fallback = replace(fallback, own_failure=program_failure, hands_off=streak.count == limit - 1)
        return FallbackChoice(fallback=fallback, streak=streak)
    return _escalate(newest, cause, streak, failures + 1, exact=exact)


def reset_fallback(newest: Plan, reason: str = "") -> FallbackChoice:
    """Return a start with all attempts, after a failure that the next plan avoids. ``reason``: as in ``Fallback``."""
    fallback = Fallback(reason=reason, own_failure=newest.fallback.own_failure)
    return FallbackChoice(fallback=fallback, streak=FailureStreak(), is_counted=False)


def full_headline(cause: Cause) -> str:
    """Return the headline, with the whole message if the error is ours. The detail has only its beginning."""
    if _is_resume_error(cause) and cause.exception is not None and cause.exception.message not in cause.detail:
        cause = replace(cause, detail=cause.exception.message)
    return cause.headline()


def _escalate(newest: Plan, cause: Cause, streak: FailureStreak, failures: int, *, exact: bool) -> FallbackChoice:
    """Return the fallback after a failed resume, which is number ``failures`` in a row."""
    program_failure = newest.fallback.own_failure
    had_resumed = failed_after_restore(cause, streak)
    # Failed resumes do not interrupt the count of the program's own failure, or the two would take turns for ever.
    program_streak = None
    if program_failure and newest.streak.signature == program_failure:
        program_streak = newest.streak

    if failures < MAX_FAILURES:
        is_last = failures >= DIRECT_AFTER_FAILURES
        fallback = Fallback(
            failures=failures,
            direct=is_last and not exact,
            hands_off=is_last and exact and had_resumed,
            own_failure=program_failure,
        )
        return FallbackChoice(fallback=fallback, streak=program_streak or streak, is_counted=False)
    if had_resumed:  # if it comes once more without a restore and without our parts, the run ends
        reason = f"the same failure occurred after each restore: {cause.headline()}"
        fallback = Fallback(
            reason=reason, failures=failures, hands_off=True, own_failure=streak.signature or program_failure
        )
        return FallbackChoice(fallback=fallback, streak=streak, is_counted=False)

    reason = full_headline(cause)
    if not _has_raised(cause, STATE_MISMATCH):
        reason = f"failed to resume from step {newest.recovery_step}: {reason}"
    elif "does not fit" not in reason:
        reason = f"the state of step {newest.recovery_step} does not fit the program: {reason}"
    fallback = Fallback(reason=reason, failures=failures, own_failure=program_failure)
    return FallbackChoice(fallback=fallback, streak=program_streak or FailureStreak(), is_counted=False)


def resume_failed(newest: Plan, cause: Cause, streak: FailureStreak, *, limit: int) -> bool:
    """Return whether the workers failed before their first new step, and not for a reason of the program's own."""
    source = device_error_source(cause)
    if source == "hardware":
        return False
    if _has_raised(cause, RESUME_ERROR):
        return True

    if cause.step is None:
        is_early = cause.on_way_back
    else:
        is_early = cause.step <= newest.recovery_step
    if not newest.recovery_step or not is_early:
        return False
    if source == "unclear" and 0 < streak.count < limit:
        return False  # the node gets its strikes first, so that a bad GPU does not cost the state
    if is_external(cause):
        return cause.on_way_back and streak.count >= limit
    return (streak.after_restore and not streak.is_late) or not streak.count


def failed_after_restore(cause: Cause, streak: FailureStreak) -> bool:
    """Return whether the state had been restored when the program failed, so that it fits the program."""
    return (streak.is_late or not cause.on_way_back) and not _is_resume_error(cause)


def exit_code_instead_of_fallback(
    cause: Cause | None, streak: FailureStreak, *, exact: bool, is_new_job: bool
) -> ExitCode | None:
    """Return the exit code of a run that must end instead of giving up its state, None if it goes on.

    ``cause``: the failure of the last resume, None if no state is left. ``is_new_job``: the job found this state in
    files and has made no step; it is refused only if the files are at fault.
    """
    if _has_raised(cause, NOT_EXACT):
        return ExitCode.TRAINING_FAILED
    if is_new_job:
        if cause is not None and not _is_resume_error(cause):
            return exit_code_for(cause, ExitCode.NO_PROGRESS)
        return ExitCode.BAD_CONFIGURATION
    if exact:
        if cause is not None and failed_after_restore(cause, streak):
            return exit_code_for(cause, ExitCode.NO_PROGRESS)
        return ExitCode.TRAINING_FAILED
    return None


def exit_code_for_unusable_state(cause: Cause | None) -> ExitCode:
    """Return the exit code of a run that has trained, and can not go on with the state that it holds."""
    if _has_raised(cause, STATE_MISMATCH):
        return ExitCode.BAD_CONFIGURATION
    if cause is not None:
        return exit_code_for(cause, ExitCode.NO_PROGRESS)
    return ExitCode.INFRASTRUCTURE_LOST


def exit_code_for(cause: Cause | None, default: ExitCode) -> ExitCode:
    """Return the exit code of a run that this failure ends: ``of_program``, unless lmres or a GPU has failed,
    or a port is taken."""
    if default == ExitCode.NO_PROGRESS and device_error_source(cause) == "hardware":
        return ExitCode.INFRASTRUCTURE_LOST
    if cause is None or cause.exception is None:
        return default
    if is_address_in_use(cause.exception.message):
        return ExitCode.BAD_CONFIGURATION

    type_name = cause.exception.type_name
    if not type_name.startswith("lmres.") or type_name == _PROGRAM_ERROR:
        return default
    if type_name == _CONFIG_ERROR:
        return ExitCode.BAD_CONFIGURATION
    return ExitCode.INFRASTRUCTURE_LOST


def is_quorum_restart(newest: Plan, cause: Cause | None) -> bool:
    """Return whether a worker has ended only because all replicas begin again. The second time in a row counts."""
    return _has_raised(cause, _STATE_LOST) and not _has_raised(newest.cause, _STATE_LOST)


def is_reshard_refusal(cause: Cause | None) -> bool:
    """Return whether a worker has reported that its state can not be resharded."""
    return _has_raised(cause, RESHARD_REFUSED)


def is_state_mismatch(cause: Cause | None) -> bool:
    """Return whether a worker has reported that the state belongs to another program or training."""
    return _has_raised(cause, STATE_MISMATCH)


def is_verification_failure(cause: Cause | None) -> bool:
    return _has_raised(cause, VERIFICATION_FAILED)


def same_fallback(newest: Plan) -> FallbackChoice:
    """Return the fallback of the newest plan again. What was captured since then is not given up."""
    fallback = replace(newest.fallback, reason="", begins_again=False, steps_made=0)
    return FallbackChoice(fallback=fallback, streak=newest.streak, is_counted=False)


def next_low_progress_count(newest: Plan, cause: Cause | None) -> int:
    """Return ``Plan.crawls`` after this failure. One at the same step is counted by its streak."""
    if newest.cause is None or newest.cause.step is None:
        return 0
    if cause is None or cause.step is None or is_external(cause):
        return 0
    steps_gained = cause.step - newest.cause.step
    if steps_gained > LOW_PROGRESS_STEPS:
        return 0

    count = newest.crawls or 0
    if steps_gained > 0:
        count += 1
    return count


def has_no_progress(cause: Cause, streak: FailureStreak, *, limit: int) -> bool:
    """Return whether this failure came too often without a new step. ``limit``: for those of the program itself."""
    if is_external(cause):
        limit *= EXTERNAL_LIMIT_FACTOR
    return streak.count >= limit


def _has_raised(cause: Cause | None, type_name: str) -> bool:
    return cause is not None and cause.exception is not None and cause.exception.type_name == type_name


def _is_resume_error(cause: Cause) -> bool:
    return any(
        _has_raised(cause, name)
        for name in (RESUME_ERROR, STATE_MISMATCH, RESHARD_REFUSED, NOT_EXACT, VERIFICATION_FAILED, STATE_DAMAGED)
    )


def is_external(cause: Cause) -> bool:
    """Return whether neither the program nor our parts in it caused the failure."""
    traits = failure_traits(cause.failure_class)
    is_host_fault = device_error_source(cause) == "hardware" or traits.origin in ("node", "outside")
    return not traits.accumulates and (is_host_fault or cause.exit_status in _EXTERNAL_EXIT_STATUSES)
