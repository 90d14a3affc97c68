"""The areas of a store: the folders directly below a run's folder, such as ``/lmres/RUN/ctl/``.

Agents ask for the changes of an area with each heartbeat. So every type of store answers that at a cost that depends
only on these changes, and not on the number of keys or on the writes to other areas.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from lmres.store.api import ROOT, Op, Put

_AREA = re.compile(rf"{ROOT}/[^/]+/[^/]+/")
MARKERS = "written"
"""The area in which etcd's client notes the last write to each other area. No read returns its keys."""
_NOT_FOLLOWED = ("/lease/", "/posted/", "/quorum/", f"/{MARKERS}/")
"""These are read by key or as a whole."""


def area_of(key: str) -> str:
    """Return the area of a key, or that of all keys with a prefix. Empty if there is none."""
    found = _AREA.match(key)
    return found[0] if found else ""


def is_followed(prefix: str) -> bool:
    """Return whether this prefix is an area whose changes agents ask for."""
    return _AREA.fullmatch(prefix) is not None and not prefix.endswith(_NOT_FOLLOWED)


def followed_areas(ops: Iterable[Op]) -> list[str]:
    """Return the followed areas in which these operations put a key."""
    return sorted(filter(is_followed, {area_of(op.key) for op in ops if isinstance(op, Put)}))
