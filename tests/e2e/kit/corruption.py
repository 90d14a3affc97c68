"""The policy that replays steps often, and what the agents then find."""

from __future__ import annotations

from typing import Any

from tests.e2e.kit.running import Run

REPLAY_POLICY = """
heartbeat: {interval_s: 0.2, timeout_s: 20.0}
detection: {hang_timeout_s: 120, corruption: {interval_steps: 2}, straggler: {slowdown: 100}}
"""


def corruptions(run: Run) -> list[dict[str, Any]]:
    """Return each finding once, although all agents report it."""
    events = run.cluster.all_events("fault_detected", failure_class="silent_corruption")
    return list({e["detail"]: e for e in events}.values())
