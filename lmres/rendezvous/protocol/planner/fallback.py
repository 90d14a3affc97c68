"""Count the failed attempts of a resume, and decide when to give up.

A good snapshot is abandoned only as a last resort, and never without writing it to files. The workers choose each
attempt from this count and from the cause of the failure (``autoresume.resume.strategy``).

============== =====================================================================================================
failed resumes next
============== =====================================================================================================
0, 1           an attempt that seeks the snapshot's position in the training loop
2              the last attempt: restore the snapshot at the first forward pass, without seeking (``direct``)
3              set the snapshot aside in files, and start from the user checkpoint; without one, stop the run
============== =====================================================================================================

A resume has failed if the workers fail before their first new step, or if verification fails. After a failed
verification, the last attempt seeks too. Failed resumes do not count against ``--max-restarts``. A new step resets the
count to 0.

An *internal error* is an unexpected exception in lmres, or a stall. It says nothing about the strategy, so the first
one is not counted, and the attempt is repeated. Nor does it say anything about the snapshot, so after one the run stops
instead of starting from the user checkpoint, which may hold less state.

These failures skip straight to the last row:

- The snapshot does not fit the program, or is known to be incomplete.
- The program fails at the same later step after each restore. ``direct`` would only rerun the whole loop on trained
  weights.
- The workers cannot reshard a snapshot from another world size. The run then never asks them to reshard again.

A *program failure* (``Fallback.own_failure``) is one that occurred in a generation that restored nothing, that first
occurred long after the restore (``blame.RESTORE_WINDOW_STEPS``), or for which a snapshot was already abandoned. It
never triggers a fallback, and neither does an error during setup or after the training loop. Before a program failure
stops the run for lack of progress (exit code 76), one attempt runs without snapshots or replay (``hands_off``) until
it has passed the failing step. It stays unprotected only if the failure then returns before a snapshot, if lmres itself
has failed, or if the program has never completed a step. Storage errors are exempt, because they often clear by
themselves. The other attempts take no snapshot at the failing step, which may already hold the batch that fails.

External failures (a signal, a lost host, a stopped process) are blamed on the program or the resume only if they keep
recurring. GPU hardware errors and network failures (``network.py``) never are.
"""

import errno
import signal
from dataclasses import dataclass, replace

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import describe_topology
from lmres.link.attempts import MAX_FAILURES, is_last_attempt
from lmres.rendezvous.protocol.plan import Cause, FailureStreak, Fallback, Plan
from lmres.rendezvous.protocol.planner.blame import HOST_LEAD_STEPS, LOW_PROGRESS_STEPS, device_error_source
from lmres.scout.evidence import is_address_in_use
from lmres.scout.failures import failure_traits

DECLARED_ADVICE = (
    "A program that calls session.restore and session.end_step resumes without seeking"
    ' (see the guide "Your own trainer")'
)
RESUME_ERROR = "lmres.errors.ResumeError"
"""The exception type that a worker reports if this attempt could not restore the snapshot."""
STATE_MISMATCH = "lmres.errors.StateMismatch"
"""Reported if the program's parameters differ in names or shapes from those in the snapshot."""
RESHARD_REFUSED = "lmres.errors.ReshardRefused"
"""Reported if the snapshot is from another world size and its layout cannot be resharded."""
NOT_EXACT = "lmres.errors.NotExact"
"""Reported if the resumed training would differ from an uninterrupted run, and the policy forbids that."""
INCOMPLETE = "lmres.errors.Incomplete"
"""Reported if the snapshot is known to lack state, so that the program's own checkpoint is the better choice."""
OTHER_DATA = "lmres.errors.OtherData"
"""Reported if a host that has joined since the snapshot has other training data."""
VERIFICATION_FAILED = "lmres.errors.Unproved"
"""Reported if a resume fails verification."""
STATE_DAMAGED = "lmres.errors.StateError"
"""Reported if a worker finds no complete copy of its snapshot."""
_VAULT_ERROR = "lmres.errors.VaultError"
_CALL_ERROR = "lmres.errors.CallError"
_STATE_LOST = "lmres.quorum.epoch.StateLost"
"""Reported if a worker must restart because all other replica groups are restarting."""
_PROGRAM_ERROR = "lmres.errors.ProgramError"
_CONFIG_ERROR = "lmres.errors.ConfigError"
_STORAGE_ERRNOS = (errno.ENOENT, errno.EIO, errno.EACCES, errno.EROFS, errno.ESTALE)
HANDS_OFF_STEPS = 10
"""The attempt that rules out lmres takes its first snapshot this many steps after the failing one."""
LOW_PROGRESS_LIMIT_FACTOR = 2
"""Multiplies ``recovery.no_progress_limit`` for restarts that each gain only a step or two."""
EXTERNAL_LIMIT_FACTOR = 5
"""Multiplies ``recovery.no_progress_limit`` for external failures.

They need a limit too, because a kill by the kernel's OOM killer cannot always be recognized as such.
"""
_EXTERNAL_EXIT_STATUSES = frozenset(
    {0, *(-signal.Signals[f"SIG{name}"] for name in ("KILL", "TERM", "INT", "HUP", "QUIT", "XCPU"))}
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FallbackChoice:
    """The resume strategy for the next generation, and how the failure is counted.

    Attributes:
        fallback: The resume strategy to store in the next plan.
        streak: The failure streak to store in the next plan.
        is_counted: Whether the failure counts against the program or its node, so that it uses up a restart and may
            stop the run.
    """

    fallback: Fallback
    streak: FailureStreak
    is_counted: bool = True


def next_fallback(
    newest: Plan, cause: Cause | None, streak: FailureStreak, state: tuple[int, int], *, limit: int, exact: bool = False
) -> FallbackChoice:
    """Choose the next generation's resume strategy, escalating to the next fallback if the last resume failed.

    Args:
        newest: The newest committed plan.
        cause: The first cause of the failure, or None if nothing failed.
        streak: The failure streak, including this failure.
        state: The key (step, origin) of the newest restorable snapshot.
        limit: The number of identical failures after which the run stops.
        exact: Whether the policy forbids a restore without seeking.
    """
    previous = newest.fallback
    reached_step, _ = state
    if cause is not None:
        reached_step = max(reached_step, cause.step or 0)
    # The steps that a resume repeats for its checks are no progress.
    has_no_newer_state = state[0] <= newest.recovery_step
    has_failed_check = is_verification_failure(cause) or (_has_raised(cause, RESUME_ERROR) and has_no_newer_state)
    has_stepped = reached_step > newest.recovery_step and not has_failed_check
    fallback = Fallback(own_failure=previous.own_failure)
    if not has_stepped:
        fallback = replace(previous, reason="", begins_again=False, steps_made=0, hands_off=False, withheld_steps=None)
    if cause is None:
        return FallbackChoice(fallback=fallback, streak=streak)

    is_outside_loop = cause.after_loop or (cause.in_set_up and newest.recovery_step)
    if is_outside_loop and not is_resume_error(cause):
        # Another resume strategy would not help. The workers retry a setup without the run's leftovers, which is free.
        follows_failed_setup = newest.cause is not None and newest.cause.in_set_up and not has_stepped
        is_counted = cause.after_loop or follows_failed_setup
        return FallbackChoice(fallback=fallback, streak=streak, is_counted=is_counted)
    if is_verification_failure(cause):
        return _escalate(newest, cause, FailureStreak(), fallback, exact=True)
    if _has_raised(cause, STATE_DAMAGED) and state < (newest.recovery_step, newest.recovery_origin):
        return reset_fallback(newest)  # the damaged snapshot is banned, and the older one gets all attempts
    if is_reshard_refusal(cause) and newest.recovery_step:
        shape = describe_topology(str(newest.recovery_topology))
        return reset_fallback(
            newest, f"the state of step {newest.recovery_step} fits only {shape}: {full_headline(cause)}"
        )

    if _has_returned_with_protection(previous, cause, state):
        fallback = replace(fallback, own_failure=streak.signature, hands_off=True)
        return FallbackChoice(fallback=fallback, streak=replace(streak, count=max(1, limit - 1)))

    is_repeated = _follows_each_restore(cause, streak, limit=limit)
    if is_repeated or is_rejected(cause) or (_has_raised(cause, STATE_MISMATCH) and newest.recovery_step):
        fallback = replace(fallback, failures=MAX_FAILURES - 1)  # another attempt would fail in the same way
    elif fallback.failures >= MAX_FAILURES or not resume_failed(newest, cause, streak, limit=limit):
        if streak.count and not is_external(cause):  # the program has failed
            program_failure = fallback.own_failure if streak.after_restore else streak.signature
            hands_off = streak.count == limit - 1 and not _is_storage_error(cause)
            fallback = replace(fallback, own_failure=program_failure)
            if hands_off:
                fallback = _hands_off(fallback, cause, state[0])
            elif cause.step is not None and cause.step > state[0]:
                lead_steps = HOST_LEAD_STEPS if device_error_source(cause) else 0
                fallback = replace(fallback, withheld_steps=(cause.step - lead_steps, cause.step))
        return FallbackChoice(fallback=fallback, streak=streak)
    return _escalate(newest, cause, streak, fallback, exact=exact)


def _follows_each_restore(cause: Cause, streak: FailureStreak, *, limit: int) -> bool:
    """Return whether the program has failed at the same later step after so many restores that the snapshot must go."""
    follows_restores = streak.after_restore and streak.is_late and not is_external(cause)
    return follows_restores and streak.count >= max(2, limit - 1)


def awaits_work_until_step(plan: Plan, *, limit: int, has_stepped: bool) -> int | None:
    """Return the step up to which a worker that is working must not count as hung, or None if the timeouts apply.

    After a hang, the pause may turn out to be part of the program, and plain torchrun would wait for it. So the next
    attempt waits too if the same hang would then stop the run or abandon its snapshot, or if the start was too slow on
    a node that does not know yet how long a start takes.

    Args:
        plan: The plan that starts the workers.
        limit: The number of identical failures after which the run stops.
        has_stepped: Whether an earlier worker on this node has completed a step.
    """
    cause = plan.cause
    if cause is None or cause.failure_class != "hang":
        return None
    streak = replace(plan.streak, count=plan.streak.count + 1)
    would_give_up = has_no_progress(cause, streak, limit=limit) or _follows_each_restore(cause, streak, limit=limit)
    if would_give_up or (cause.on_way_back and not has_stepped):
        return max(cause.step or 0, plan.recovery_step) + HANDS_OFF_STEPS
    return None


def _hands_off(fallback: Fallback, cause: Cause, restore_step: int) -> Fallback:
    """Make an attempt rule out lmres as the cause: until it has passed the failing step, or else for good."""
    failing_step = max(cause.step or 0, restore_step)
    is_own_error = cause.exception is not None and cause.exception.type_name.startswith("lmres.")
    if is_own_error or not failing_step:
        return replace(fallback, hands_off=True)
    return replace(fallback, hands_off=True, withheld_steps=(0, failing_step + HANDS_OFF_STEPS - 1))


def _has_returned_with_protection(previous: Fallback, cause: Cause, state: tuple[int, int]) -> bool:
    """Return whether an attempt ran well without snapshots, and then failed before it had completed one."""
    if not previous.hands_off or previous.withheld_steps is None or is_external(cause):
        return False
    _, last_step = previous.withheld_steps
    return state[0] <= last_step < (cause.step or 0)


def _is_storage_error(cause: Cause) -> bool:
    """Return whether a file was missing or unreadable, which snapshots and monitoring cannot cause."""
    error = cause.exception
    return error is not None and any(f"[Errno {number}]" in error.message for number in _STORAGE_ERRNOS)


def reset_fallback(newest: Plan, reason: str = "") -> FallbackChoice:
    """Go back to the first resume strategy, without counting a failure whose cause the next plan removes.

    Args:
        newest: The newest committed plan.
        reason: Why the next generation restores no snapshot. Empty if it may restore one.
    """
    fallback = Fallback(reason=reason, own_failure=newest.fallback.own_failure)
    return FallbackChoice(fallback=fallback, streak=FailureStreak(), is_counted=False)


def full_headline(cause: Cause) -> str:
    """Return the cause's headline, with the full message of a resume error instead of the truncated detail."""
    is_own_message = is_resume_error(cause) or is_call_error(cause)
    if is_own_message and cause.exception is not None and cause.exception.message not in cause.detail:
        cause = replace(cause, detail=cause.exception.message)
    return cause.headline()


def _escalate(newest: Plan, cause: Cause, streak: FailureStreak, tried: Fallback, *, exact: bool) -> FallbackChoice:
    """Choose the next resume strategy after a failed resume, or abandon the snapshot if no strategy is left.

    Args:
        newest: The newest committed plan.
        cause: The first cause of the failure.
        streak: The failure streak, including this failure.
        tried: The strategy that has failed.
        exact: Whether a restore without seeking is forbidden.
    """
    program_failure = newest.fallback.own_failure
    had_resumed = failed_after_restore(cause, streak)
    # A failed resume must not reset the streak of a program failure, or the two could alternate forever.
    program_streak = None
    if program_failure and newest.streak.signature == program_failure:
        program_streak = newest.streak

    if _is_internal_error(cause) and not (had_resumed or tried.had_internal_error):
        fallback = replace(tried, had_internal_error=True)
        return FallbackChoice(fallback=fallback, streak=program_streak or streak, is_counted=False)

    failures = tried.failures + 1
    if failures < MAX_FAILURES:
        is_last = is_last_attempt(failures)
        fallback = replace(
            tried, failures=failures, direct=is_last and not exact, hides_checkpoints=blames_user_checkpoint(cause)
        )
        if is_last and exact and had_resumed:
            fallback = _hands_off(fallback, cause, newest.recovery_step)
        return FallbackChoice(fallback=fallback, streak=program_streak or streak, is_counted=False)
    if had_resumed:  # the run stops if the failure recurs without a restore and without lmres
        reason = f"the same failure occurred after each restore: {cause.headline()}"
        fallback = Fallback(reason=reason, failures=failures, own_failure=streak.signature or program_failure)
        return FallbackChoice(fallback=_hands_off(fallback, cause, 0), streak=streak, is_counted=False)

    reason = full_headline(cause)
    if not _has_raised(cause, STATE_MISMATCH):
        reason = f"failed to resume from step {newest.recovery_step}: {reason}"
    elif "does not fit" not in reason:
        reason = f"the state of step {newest.recovery_step} does not fit the program: {reason}"
    fallback = replace(tried, reason=reason, failures=failures, direct=False, hides_checkpoints=False)
    return FallbackChoice(fallback=fallback, streak=program_streak or FailureStreak(), is_counted=False)


def resume_failed(newest: Plan, cause: Cause, streak: FailureStreak, *, limit: int) -> bool:
    """Return whether the resume, rather than the program or the hardware, is to blame for a failure.

    Unless a worker reports a ``ResumeError``, only a failure before the first new step qualifies.

    Args:
        newest: The newest committed plan.
        cause: The first cause of the failure.
        streak: The failure streak, including this failure.
        limit: The streak length from which external failures and ``unclear`` GPU errors may be blamed on the resume.
    """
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
        return False  # give the node strikes first, so that the snapshot is not abandoned because of a bad GPU
    if is_external(cause):
        return cause.on_way_back and streak.count >= limit
    return (streak.after_restore and not streak.is_late) or not streak.count


def failed_after_restore(cause: Cause, streak: FailureStreak) -> bool:
    """Return whether the failure came after a completed restore, which shows that the snapshot fits the program."""
    return (streak.is_late or not cause.on_way_back) and not is_resume_error(cause)


def exit_code_instead_of_fallback(
    cause: Cause | None, streak: FailureStreak, *, exact: bool, is_new_job: bool
) -> ExitCode | None:
    """Choose the exit code for a run that must stop rather than continue without its snapshot.

    Args:
        cause: The cause of the last failed resume, or None if no usable snapshot is left.
        streak: The failure streak, including this failure.
        exact: Whether the policy requires an exact resume.
        is_new_job: Whether the job started from an earlier job's checkpoint and has completed no step. Such a job gets
            ``BAD_CONFIGURATION`` if the checkpoint is at fault.

    Returns:
        The exit code, or None if the run may continue.
    """
    if _has_raised(cause, NOT_EXACT) or has_other_data(cause):
        return ExitCode.TRAINING_FAILED
    if is_new_job and not _has_raised(cause, INCOMPLETE):
        if cause is not None and not is_resume_error(cause):
            return exit_code_for(cause, ExitCode.NO_PROGRESS)
        return ExitCode.BAD_CONFIGURATION
    if exact:
        if cause is not None and failed_after_restore(cause, streak):
            return exit_code_for(cause, ExitCode.NO_PROGRESS)
        return ExitCode.TRAINING_FAILED
    return None


def exit_code_for_unusable_state(cause: Cause | None) -> ExitCode:
    """Choose the exit code for a run that has made progress but cannot resume from its snapshot."""
    if _has_raised(cause, STATE_MISMATCH):
        return ExitCode.BAD_CONFIGURATION
    if is_rejected(cause):
        return ExitCode.TRAINING_FAILED
    if cause is not None:
        return exit_code_for(cause, ExitCode.NO_PROGRESS)
    return ExitCode.INFRASTRUCTURE_LOST


def exit_code_for(cause: Cause | None, default: ExitCode) -> ExitCode:
    """Choose the exit code for a run that this failure stops.

    The result is ``default``, unless lmres or a GPU has failed, or a port is already in use.
    """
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
    """Return whether a worker exited only because all replica groups are restarting.

    A second such exit in a row is treated as an ordinary failure.
    """
    return _has_raised(cause, _STATE_LOST) and not _has_raised(newest.cause, _STATE_LOST)


def is_desync(cause: Cause | None) -> bool:
    return cause is not None and cause.failure_class == "collective_desync"


def is_unsupported(cause: Cause) -> bool:
    """Return whether a worker in quorum mode has refused the program, as it would in every attempt."""
    return _has_raised(cause, _CONFIG_ERROR) or _has_raised(cause, _PROGRAM_ERROR)


def is_call_error(cause: Cause | None) -> bool:
    """Return whether the program omits or misuses the calls of its session, as every attempt would."""
    return _has_raised(cause, _CALL_ERROR)


def is_reshard_refusal(cause: Cause | None) -> bool:
    """Return whether a worker reported that the snapshot cannot be resharded."""
    return _has_raised(cause, RESHARD_REFUSED)


def is_state_mismatch(cause: Cause | None) -> bool:
    """Return whether a worker reported that the snapshot belongs to a different program or training run."""
    return _has_raised(cause, STATE_MISMATCH)


def is_rejected(cause: Cause | None) -> bool:
    """Return whether a worker reported a difference that ``recovery.accept`` does not allow."""
    return any(_has_raised(cause, name) for name in (NOT_EXACT, INCOMPLETE, OTHER_DATA))


def has_other_data(cause: Cause | None) -> bool:
    return _has_raised(cause, OTHER_DATA)


def is_verification_failure(cause: Cause | None) -> bool:
    return _has_raised(cause, VERIFICATION_FAILED)


def same_fallback(newest: Plan) -> FallbackChoice:
    """Keep the current resume strategy and do not count the failure. Snapshots taken since the plan stay usable."""
    fallback = replace(newest.fallback, reason="", begins_again=False, steps_made=0)
    return FallbackChoice(fallback=fallback, streak=newest.streak, is_counted=False)


def with_streak(choice: FallbackChoice, streak: FailureStreak) -> FallbackChoice:
    """Remember a failure that is not counted, in case it recurs and turns out to be the program's."""
    own_failure = choice.fallback.own_failure if streak.after_restore else streak.signature
    return replace(choice, fallback=replace(choice.fallback, own_failure=own_failure), streak=streak)


def next_low_progress_count(newest: Plan, cause: Cause | None) -> int:
    """Count the consecutive restarts that each gained only a step or two (``Plan.crawls``), including this one.

    A failure at the same step leaves the count unchanged, because the failure streak covers it.
    """
    if newest.group is not None and is_desync(cause) and is_desync(newest.cause):
        return (newest.crawls or 0) + 1  # the steps that the other replicas have gained are no progress of this one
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
    """Return whether the failure streak has reached ``limit``, or a multiple of it for external failures."""
    if is_external(cause):
        limit *= EXTERNAL_LIMIT_FACTOR
    return streak.count >= limit


def _has_raised(cause: Cause | None, type_name: str) -> bool:
    return cause is not None and cause.exception is not None and cause.exception.type_name == type_name


def _is_internal_error(cause: Cause) -> bool:
    """Return whether a resume has failed by an unexpected exception in lmres, or by a stall."""
    is_unexpected = cause.exception is not None and cause.exception.hint == "internal"
    return is_unexpected or _has_raised(cause, _VAULT_ERROR) or cause.failure_class == "hang"


def blames_user_checkpoint(cause: Cause | None) -> bool:
    return cause is not None and cause.exception is not None and cause.exception.hint == "user_checkpoint"


def is_resume_error(cause: Cause) -> bool:
    """Return whether a worker reported that its resume has failed or was refused."""
    names = (RESUME_ERROR, STATE_MISMATCH, RESHARD_REFUSED, VERIFICATION_FAILED, STATE_DAMAGED)
    return is_rejected(cause) or any(_has_raised(cause, name) for name in names)


def is_external(cause: Cause) -> bool:
    """Return whether the failure came from the host or from outside, rather than from the program or lmres."""
    traits = failure_traits(cause.failure_class)
    is_host_fault = device_error_source(cause) == "hardware" or traits.origin in ("node", "outside")
    return not traits.accumulates and (is_host_fault or cause.exit_status in _EXTERNAL_EXIT_STATUSES)
