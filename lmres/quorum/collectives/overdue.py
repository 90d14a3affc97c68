"""Let the others go on without a replica whose process lives, but whose program does not come.

No member removes another for that: its program may only evaluate, or compile. A member that has waited long for a unit
notes that in the store. One that has been away for as long, and finds the note, skips the step. It stays a member, and
gets the others' state when it comes. If all are away, there is no note.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.units import Units
from lmres.system.time_limit import TimeLimit

TURN_S = 0.5


def watch(replicas: Replicas, units: Units, limit_s: float, skip: Callable[[Exception], None]) -> None:
    """Call ``skip`` whenever the others have waited for this process for ``limit_s``. Return when it leaves."""
    limit, finished = TimeLimit(limit_s, TURN_S), units.finished
    while not replicas.threads.leaving.wait(TURN_S):
        if units.finished != finished or replicas.is_new or len(replicas.slots) < 2:
            finished = units.finished
            limit.restart()
        elif limit.is_over():
            with contextlib.suppress(RuntimeError):  # the store is lost, which is reported elsewhere
                if _is_awaited(replicas, units, finished + 1) and units.finished == finished:
                    skip(TimeoutError(f"the other replicas have waited {limit_s:g} s for this one"))
                    limit.restart()


def _is_awaited(replicas: Replicas, units: Units, unit: int) -> bool:
    """Return whether another member waits for this one. If this one waits, note that."""
    with replicas.presence.replaced() as is_away:
        waits = not is_away and (units.begun >= unit or replicas.training_step() is None)
    with contextlib.closing(replicas.connector.open_store(f"{replicas.connector.seen}/{replicas.rank}/")) as store:
        if waits:
            store.set(f"overdue/{unit}", "")
        return is_away and store.check([f"overdue/{unit}"])
