"""Replace a host whose data differs, or whose software differs so that the repeated steps do not match.

Another version of a package is usually harmless, so such a standby is used when there is no better one. A verification
that fails twice, with two resume strategies, is evidence against the host. The snapshot is then kept for another host.
"""

from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner import fallback
from lmres.rendezvous.protocol.planner.fingerprints import fingerprint_differences, plan_of_snapshot
from lmres.rendezvous.protocol.planner.vacancies import Vacancy
from lmres.rendezvous.protocol.records import NVLINKS, RDMA_PORTS
from lmres.rendezvous.protocol.view import StoreView

_NO_EFFECT_ON_RESULTS = (RDMA_PORTS, NVLINKS)
_MAX_NAMED = 3


def slots_to_vacate(view: StoreView, newest: Plan, cause: Cause | None) -> list[Vacancy]:
    """Return the slots of the hosts that have joined since the snapshot and differ from the hosts that took it."""
    if cause is not None and fallback.has_other_data(cause):
        return _slots_with_other_data(newest, cause)
    differences = _relevant_differences(view, newest, cause)
    if not differences:
        return []
    snapshot_plan = plan_of_snapshot(view, newest)
    if snapshot_plan is None:
        return []

    vacant = []
    for node in newest.active:
        if node.node_id in differences and node not in snapshot_plan.active:
            reason = (
                f"{node.node_id} did not reproduce the results of the previous hosts ({differences[node.node_id]}), "
                f"so install the same versions on it, restart its agent and run 'lmres readmit {node.node_id}'"
            )
            vacant.append(Vacancy(node, reason, hard=True, quarantine=True, failure_class="node_unhealthy"))
    return vacant


def _slots_with_other_data(newest: Plan, cause: Cause) -> list[Vacancy]:
    """Return the slot of the host that the workers have named. All ranks report the same evidence."""
    evidence = cause.exception.message if cause.exception is not None else ""
    return [
        Vacancy(
            node,
            f"{node.node_id} has other data than the previous hosts, so copy the same data to it and run"
            f" 'lmres readmit {node.node_id}'",
            hard=True,
            quarantine=True,
            failure_class="node_unhealthy",
        )
        for node in newest.active
        if f" {node.node_id}, where " in evidence
    ]


def describe_mismatches(view: StoreView, newest: Plan, cause: Cause | None) -> str:
    """Return a clause for the plan's reason that names the differing hosts. Empty unless a verification has failed."""
    differences = list(_relevant_differences(view, newest, cause).items())
    return "; ".join(
        f"{node_id} differs from the other hosts ({details})" for node_id, details in differences[:_MAX_NAMED]
    )


def _relevant_differences(view: StoreView, newest: Plan, cause: Cause | None) -> dict[str, str]:
    """Describe each active node's fingerprint differences that could explain a failed verification.

    The result is empty unless an earlier resume attempt has failed too.
    """
    if not fallback.is_verification_failure(cause) or not newest.fallback.failures:
        return {}
    differences = fingerprint_differences(view)
    by_node = {}
    for node in newest.active:
        texts = differences.get(node.node_id, {})
        relevant = [text for name, text in texts.items() if name not in _NO_EFFECT_ON_RESULTS]
        if relevant:
            by_node[node.node_id] = ", ".join(relevant[:_MAX_NAMED])
    return by_node
