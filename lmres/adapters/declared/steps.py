"""Check the step numbers that a program passes to ``Session.restore`` and ``Session.end_step``."""

from lmres.adapters.verification import ranks
from lmres.errors import CallError

SECOND_RESTORE = "session.restore was called a second time. Call it once, before the first training step"
LATE_STATE = (
    "session.add_state was called after session.restore, which restores the registered objects. Call it earlier"
)
_RESTORE_LINE = "start = session.restore(start)"
_END_STEP_LINE = "session.end_step(step + 1)"


def missing_calls(*, has_restored: bool) -> CallError:
    """Build the error for a program that trains without one of the two calls."""
    missing = "session.end_step" if has_restored else "session.restore"
    return CallError(
        f"the program trains without calling {missing}. With session = lmres.session(), it needs two lines:"
        f" `{_RESTORE_LINE}` before the loop, and `{_END_STEP_LINE}` at the end of each step. If an optimizer"
        " steps several times before them, call session.end_step(0) before these updates"
    )


def check_step(step: int, previous_step: int, *, has_restored: bool, has_updated: bool) -> None:
    """Raise ``CallError`` unless ``end_step`` may be called with this step. Step 0 may announce the calls.

    Args:
        step: The argument of ``end_step``.
        previous_step: The step of the previous call, or the one that ``restore`` has returned.
        has_restored: Whether the program has called ``restore``.
        has_updated: Whether an optimizer has stepped since ``previous_step``.
    """
    if not step and not has_updated:
        return
    if not has_restored:
        raise missing_calls(has_restored=False)
    if step < previous_step or (step == previous_step and has_updated):
        raise CallError(
            f"session.end_step({step}): expected the number of completed steps, which is at least {previous_step + 1}."
            f" Begin the loop at the step that session.restore returns, and call `{_END_STEP_LINE}`"
        )


def agree_on_own_step(step: int, *, has_snapshot: bool) -> int:
    """Return the step of the user checkpoint that the ranks have loaded, or 0. All ranks must call this once.

    Rank 0 may be the only one that loads it, and send the state to the others, which then pass 0. If a snapshot exists,
    it is preferred to any checkpoint that not all ranks have.

    Raises:
        CallError: The ranks have loaded different steps, and there is no snapshot to replace them.
    """
    is_primary = ranks.is_primary()
    (primary_step,) = ranks.first_nonempty([str(step) if is_primary else ""], "own step")
    agrees = str(step) == primary_step or not (step or has_snapshot)
    mismatch = "" if agrees else f"rank 0 has passed step {primary_step}, but rank {ranks.env_rank()} step {step}"
    (mismatch,) = ranks.first_nonempty([mismatch], "other own step")
    if mismatch and not has_snapshot:
        raise CallError(f"session.restore: {mismatch}. Load the same checkpoint on all ranks")
    return 0 if mismatch else int(primary_step)
