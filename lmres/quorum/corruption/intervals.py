"""Choose how often the ranks of a lane compare their digests. This module does no I/O."""

import math

STATE_BUDGET_SHARE = 0.5
"""The fraction of the overhead budget for state digests."""
REPLAY_BUDGET_SHARE = 0.25
"""The fraction of the overhead budget for replays. Snapshots take another tenth."""


def interval_within_budget(cost_s: float, step_s: float, budget: float, min_interval: int) -> int:
    """Return the shortest interval, in steps, at which a periodic check stays within its budget.

    The interval is a power of two, like the snapshot interval, so that comparisons coincide with snapshots.

    Args:
        cost_s: The duration of one check.
        step_s: The duration of one step.
        budget: The fraction of the training time that the checks may take.
        min_interval: The lower bound for the result.
    """
    affordable_interval = cost_s / (budget * step_s)
    interval = max(affordable_interval, min_interval, 1)
    return 1 << math.ceil(math.log2(interval))
