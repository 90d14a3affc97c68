"""Tell from the steps of a trial whether the program has put the old learning rate back after an update.

A schedule changes the rate by about the same factor in each step. If one step differs from the others by the factor
between the old and the new rate, the program has computed the rate from its old settings.
"""

import itertools
import math
import statistics
from collections.abc import Sequence

OBSERVED_STEPS = 5


class RateEvidence:
    """The learning rate of each optimizer before an update, directly after it, and in each step since.

    Args:
        old_rates: The restored rates.
        new_rates: The rates that the update has set.
    """

    def __init__(self, old_rates: Sequence[object], new_rates: Sequence[object]) -> None:
        self._old_rates = old_rates
        self._steps = [new_rates]

    def record(self, rates: Sequence[object]) -> None:
        self._steps.append(rates)

    def describe_reversal(self) -> str:
        """Return a message if a rate has returned to its old schedule, and otherwise an empty string."""
        for old, *rates in zip(self._old_rates, *self._steps, strict=False):
            positive = [float(rate) for rate in (old, *rates) if isinstance(rate, (int, float)) and rate > 0]
            if len(positive) == len(rates) + 1 and _has_returned(positive[0], positive[1:]):
                return (
                    f"the learning rate was set to {rates[0]:.3g}, but the program has put it back on its old schedule,"
                    f" and it is now {rates[-1]:.3g}"
                )
        return ""


def _has_returned(old: float, rates: Sequence[float]) -> bool:
    way_back = math.log(old / rates[0])
    changes = [math.log(after / before) for before, after in itertools.pairwise(rates)]
    if not way_back or not changes:
        return False
    usual = statistics.median(changes) if len(changes) > 2 else 0.0
    return any(change and abs(change - usual - way_back) < abs(way_back) / 2 for change in changes)
