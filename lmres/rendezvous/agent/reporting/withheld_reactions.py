"""Say what a run would have done about a finding, if ``detection.action`` were not ``report``."""

from lmres.policy.schema import Policy

_REPLACES = "replaced the node, if there is a standby"
_REPORTS = "only reported it, too"


def describe(policy: Policy, failure_class: str, trouble: str | None, *, wants_replacement: bool | None = None) -> str:
    """Return a phrase that completes "lmres would have".

    Args:
        policy: The run's policy.
        failure_class: The class of the finding.
        trouble: The kind of a numerical fault.
        wants_replacement: See ``Cause.wants_replacement``.
    """
    if wants_replacement is not None:
        return _REPLACES if wants_replacement else _REPORTS
    detection = policy.detection
    if failure_class in ("hang", "collective_desync"):
        return "restarted the workers"
    if failure_class == "node_unhealthy" or (failure_class == "straggler" and detection.straggler.action == "replace"):
        return _REPLACES
    if failure_class == "silent_corruption" and detection.corruption.action == "replace":
        return f"rolled back, and {_REPLACES}"
    if trouble == "nonfinite" and policy.recovery.on_nonfinite != "report":
        return "rolled back and repeated the steps, unless the model had recovered"
    if trouble == "spike" and policy.recovery.on_spike == "skip":
        return "rolled back and skipped the updates"
    return _REPORTS
