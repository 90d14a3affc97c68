"""Replace a host whose software differs, if the repeated steps on it do not match those before the failure.

Another version of a package is usually harmless, so such a standby is used when there is no better one. A verification
that fails twice, with two resume strategies, is evidence against the host. The snapshot is then kept for another host.
"""

from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner import fallback, vacancies
from lmres.rendezvous.protocol.planner.vacancies import Vacancy
from lmres.rendezvous.protocol.view import View

_NO_EFFECT_ON_RESULTS = "RDMA ports"
_MAX_NAMED = 3


def misfits(view: View, newest: Plan, cause: Cause | None) -> list[Vacancy]:
    """Return the slots of the hosts that have joined since the snapshot and differ from the hosts that took it."""
    found = _differing(view, newest, cause)
    origin = vacancies.plan_of_snapshot(view, newest) if found else None
    if origin is None:
        return []
    return [
        Vacancy(
            node,
            f"{node.node_id} does not compute the same steps as the hosts before it ({found[node.node_id]}), "
            "so it needs their versions and a restart of its agent",
            hard=True,
            quarantine=True,
            failure_class="node_unhealthy",
        )
        for node in newest.active
        if node.node_id in found and node not in origin.active
    ]


def remark(view: View, newest: Plan, cause: Cause | None) -> str:
    """Return a clause for the plan's reason that names the differing hosts. Empty unless a verification has failed."""
    found = list(_differing(view, newest, cause).items())
    return "; ".join(f"{node_id} differs from the other hosts ({what})" for node_id, what in found[:_MAX_NAMED])


def _differing(view: View, newest: Plan, cause: Cause | None) -> dict[str, str]:
    if not fallback.is_unproved(cause) or not newest.fallback.failures:
        return {}
    differences = vacancies.differences(view)
    found = {}
    for node in newest.active:
        relevant = [each for each in differences.get(node.node_id, ()) if not each.startswith(_NO_EFFECT_ON_RESULTS)]
        if relevant:
            found[node.node_id] = ", ".join(relevant[:_MAX_NAMED])
    return found
