"""Keep account of the restarts that were made before a hang timeout had expired, because nothing moved in a worker.

The pause might have ended by itself, so such a restart gives no strike and does not count as a failure of the program.
If the pause recurs at the same line, only waiting can tell a hang from a healthy pause, and the ordinary timeouts apply
there for the rest of the job. If one of them then expires on the same node, the first pause was a hang too, and the
node gets the strike that it was spared.
"""

from dataclasses import replace

from lmres.rendezvous.protocol.plan import Cause, EarlyRestart, Plan, Strike
from lmres.rendezvous.protocol.view import StoreView

MAX_REMEMBERED = 32


def known_places(view: StoreView) -> frozenset[str]:
    """Return the lines of the program for which any group of the run has been restarted early."""

    def collect() -> frozenset[str]:
        plans = (part for plan in view.plans_after(0) for part in (plan, *plan.parts))
        return frozenset(restart.place for plan in plans for restart in plan.early_restarts or ())

    return view.memoize("places of early restarts", collect)


def with_hang(newest: Plan, cause: Cause, run_ms: int) -> Plan:
    """Return the plan from which the next one inherits, after remembering an early restart or confirming one.

    Args:
        newest: The newest committed plan.
        cause: The first cause of the failure.
        run_ms: The total duration of all generations so far.
    """
    restarts = newest.early_restarts or ()
    if cause.is_early:
        added = (EarlyRestart(place=place, node_id=cause.node_id) for place in cause.places)
        return replace(newest, early_restarts=(*restarts, *added)[-MAX_REMEMBERED:])

    confirmed = [each for each in restarts if each.place in cause.places and each.node_id == cause.node_id != ""]
    if not confirmed:
        return newest
    return replace(
        newest,
        early_restarts=tuple(replace(each, node_id="") if each in confirmed else each for each in restarts),
        strikes=(*newest.strikes, Strike(node_id=cause.node_id, at_run_ms=run_ms)),
    )
