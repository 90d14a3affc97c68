"""The manifests of ``examples/kubernetes``, and what they must do when a pod ends."""

from __future__ import annotations

from typing import Any, NamedTuple

import yaml

from tests.support.repository import EXAMPLES


def manifests(name: str) -> dict[str, Any]:
    """Return the objects in a file, by kind."""
    return {found["kind"]: found for found in yaml.safe_load_all((EXAMPLES / "kubernetes" / name).read_text())}


class PodEnd(NamedTuple):
    """``is_disrupted``: the pod was evicted, or its host was lost. ``job``: the reason for which the Job then ends, or
    ``replaced``. ``jobset``: what JobSet does then."""

    code: int
    is_disrupted: bool
    job: str
    jobset: str = ""


POD_ENDS = (
    PodEnd(0, False, "SuccessPolicy"),
    PodEnd(1, False, "PodFailurePolicy", "FailJobSet"),
    PodEnd(77, False, "PodFailurePolicy", "FailJobSet"),  # lmres stop
    PodEnd(64, False, "PodFailurePolicy", "FailJobSet"),
    PodEnd(76, False, "PodFailurePolicy", "FailJobSet"),
    PodEnd(75, False, "MaxFailedIndexesExceeded", "RestartJobSet"),
    PodEnd(75, True, "MaxFailedIndexesExceeded", "RestartJobSet"),  # the store's pod is evicted
    PodEnd(69, False, "replaced"),
    PodEnd(137, False, "replaced"),  # out of memory
    PodEnd(137, True, "replaced"),
    PodEnd(143, False, "replaced"),  # kubectl delete pod
    PodEnd(143, True, "replaced"),
    PodEnd(1, True, "replaced"),
)
"""Unit tests check this table against the manifests, and ``test_job_controller.py`` with the real controller."""
