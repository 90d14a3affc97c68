"""Count how many steps of a run in quorum mode were trained by how many replicas.

After each reconciliation, one worker adds the number of participating replicas to the run's ``QuorumHistory``. That
record is in the store, so the counts outlive every replica. A step that is repeated after all replicas have restarted
counts only once, with the replicas that repeated it.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from lmres.rendezvous.protocol.records import QuorumHistory
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import join_truncated, pluralize

MAX_CHANGES = 64
"""Older changes are merged into totals. If a restart repeats steps that were merged, these count twice."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepCounts:
    """The steps of a run, by the number of replicas that trained them.

    Attributes:
        replicas: The number of replicas in a complete quorum.
        steps_by_replicas: The number of steps for each number of replicas, largest quorum first.
    """

    replicas: int
    steps_by_replicas: dict[int, int]

    @property
    def untrained_batches(self) -> int:
        return sum((self.replicas - live) * steps for live, steps in self.steps_by_replicas.items())

    @property
    def untrained_share(self) -> float:
        return self.untrained_batches / (self.replicas * sum(self.steps_by_replicas.values()))


def describe_steps(steps_by_replicas: dict[int, int], untrained_share: float) -> str:
    """Return a text such as "90 steps ran with 3 replicas, 10 with 2; 3.3% of the batches were not trained on"."""
    (live, steps), *others = steps_by_replicas.items()
    parts = [f"{pluralize(steps, 'step')} ran with {pluralize(live, 'replica')}"]
    parts += [f"{steps} with {live}" for live, steps in others]
    share = "less than 0.1%" if 0 < untrained_share < 0.001 else f"{untrained_share:.1%}"
    return f"{join_truncated(parts)}; {share} of the batches were not trained on"


def with_change(history: QuorumHistory, *, epoch: int, step: int, live: int) -> QuorumHistory:
    """Return the history with a reconciliation added, or unchanged if it already has a newer one.

    Args:
        history: The history so far.
        epoch: The membership epoch of the reconciliation.
        step: The step after which training continues. It may be older than earlier changes, which it then replaces.
        live: The number of replicas that continue.
    """
    if epoch <= history.epoch:
        return history

    changes = [change for change in history.changes if change[0] < step]
    if not changes or changes[-1][1] != live:
        changes.append((step, live))
    totals = Counter(dict(history.totals) if step else {})
    if len(changes) > MAX_CHANGES:
        totals += _steps_between(changes[:2])
        del changes[0]
    return QuorumHistory(
        epoch=epoch, replicas=history.replicas, changes=tuple(changes), totals=tuple(sorted(totals.items()))
    )


def count_steps(history: QuorumHistory | None, step: int | None) -> StepCounts | None:
    """Count the steps up to ``step``. Returns None if there is no history, or if it has no steps."""
    if history is None or step is None or history.replicas < 1:
        return None
    changes = [change for change in history.changes if change[0] < step]
    steps = Counter(dict(history.totals)) + _steps_between([*changes, (step, 0)])
    if not steps:
        return None
    return StepCounts(replicas=history.replicas, steps_by_replicas=dict(sorted(steps.items(), reverse=True)))


def count_final_steps(view: StoreView) -> StepCounts | None:
    """Count the steps of a run that is over, like ``count_steps``."""
    plan = view.newest_plan()
    step = view.finished.step if view.finished is not None else None
    if step is None and plan is not None and plan.action == "stop":
        step = max(max(part.steps_made, part.recovery_step) for part in (plan, *plan.parts))
    return count_steps(view.get(QuorumHistory), step)


def _steps_between(changes: Sequence[tuple[int, int]]) -> Counter[int]:
    steps = Counter[int]()
    for (first_step, live), (last_step, _) in pairwise(changes):
        steps[live] += last_step - first_step
    return steps
