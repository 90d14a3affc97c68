"""Say what a run would have done about a finding, if ``detection.action`` were not ``report``."""

from lmres.policy.schema import Policy

_REPLACES = "replaced the node, if there is a standby"


def describe(policy: Policy, failure_class: str, trouble: str | None) -> str:
    """Return a phrase that completes "lmres would have", given the kind of a numerical fault as ``trouble``."""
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
    return "only reported it, too"
