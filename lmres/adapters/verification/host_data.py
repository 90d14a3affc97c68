"""Decide whether a new host has other data than the host that it replaces, from the large objects of the setup.

Such data counts even if the repeated steps match, because they read only a few samples. An object that also differs on
a rank which has kept its host says nothing about a host: the setup computes it anew at each start. Between two jobs the
user may have changed the data, so there a host is blamed only if another rank has found the same object unchanged.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

MAX_OBJECTS = 32
"""The number of objects that a rank reports."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataReport:
    """How the large objects of one rank's setup compare with those of the captured process.

    Attributes:
        changed: A description of each difference, by the object's path.
        redrawn: One of those descriptions, if the object has kept its size, as when its seed comes from a clock.
        unchanged: In a new job, the paths of the objects that are the same. None within a job.
    """

    changed: Mapping[str, str] = field(default_factory=dict)
    redrawn: str = ""
    unchanged: Sequence[str] | None = None

    def encode(self, host_change: str) -> dict[str, str]:
        """Return this rank's fields of a vote. ``host_change`` names its hosts, and is empty if it has stayed."""
        changed = dict(list(self.changed.items())[:MAX_OBJECTS])
        moved = [host_change, changed, self.unchanged is not None]
        return {
            "moved_data": json.dumps(moved) if changed and host_change else "",
            "stayed_data": json.dumps(changed) if changed and not host_change else "",
            "redrawn_data": "" if host_change or self.unchanged is not None else self.redrawn,
            "unchanged_data": json.dumps(self.unchanged[:MAX_OBJECTS]) if self.unchanged and not changed else "",
        }


def blame_host(moved_data: str, stayed_data: str, unchanged_data: str) -> str:
    """Name the rank, its hosts and its other data, given the combined vote. Return an empty string if there is none."""
    if not moved_data:
        return ""
    host_change, changed, is_new_job = json.loads(moved_data)
    paths = changed.keys() - json.loads(stayed_data or "{}").keys()
    if is_new_job:
        paths &= set(json.loads(unchanged_data or "[]"))
    if not paths:
        return ""
    return f"{host_change}, where {'; '.join(changed[path] for path in sorted(paths)[:3])}"
