"""Records with usual values, for tests that care about only some of their fields."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import xxhash

from lmres.gemini.memory import compute_digest
from lmres.gemini.protocol.inventory import PART_NAMES, SnapshotInfo, StatePart
from lmres.rendezvous.protocol.plan import ActiveNode, Plan
from lmres.rendezvous.protocol.records import Member, RunConfig

PART = StatePart(digest=xxhash.xxh3_128_hexdigest(bytes(64)), length=64)


def copy_of(rank: int, step: int = 7, **changes: Any) -> SnapshotInfo:
    """Return a verified copy in memory, whose parts are all ``PART``."""
    where = {"has": PART_NAMES, "place": "memory", "topology": "4 ranks as 2 nodes of 2"}
    usual = {"origin": 1, "finite": True, "trust": "verified", **where, **dict.fromkeys(PART_NAMES, PART)}
    return SnapshotInfo(rank=rank, step=step, **(usual | changes))


def part_of(content: bytes) -> StatePart:
    """Return the part that has this content."""
    return StatePart(digest=compute_digest(memoryview(content)), length=len(content))


def member_of(node_id: str, **changes: Any) -> Member:
    """Return the first incarnation of a node that has a host and a failure domain of its own."""
    host = {"address": "10.0.0.1", "host": f"host-{node_id}", "boot_id": f"boot-{node_id}", "failure_domain": node_id}
    return Member(node_id=node_id, **({"incarnation": f"{node_id}.1", "pid": 1, "pid_start": 1, **host} | changes))


def config_of(min_nodes: int, max_nodes: int, **changes: Any) -> RunConfig:
    """Return the configuration of a run with one worker on each node and no policy."""
    heartbeat = {"heartbeat_interval_ms": 500, "heartbeat_timeout_ms": 5000}
    usual = {"local_world_size": 1, "role": "default", "policy": None, "written_by": "a", "version": "1", **heartbeat}
    return RunConfig(min_nodes=min_nodes, max_nodes=max_nodes, **(usual | changes))


def plan_of(generation: int, incarnations: Mapping[str, str], **changes: Any) -> Plan:
    """Return a plan that starts these nodes, in the order of their slots."""
    active = tuple(ActiveNode(slot=i, node_id=n, incarnation=incarnations[n]) for i, n in enumerate(incarnations))
    usual = {"plan_id": "p", "from_generation": generation - 1, "action": "start", "failure_class": "none"}
    empty = {"standby": (), "quarantined": (), "reason": "", "recovery_source": {}, "dismissed": {}}
    return Plan(generation=generation, active=active, **(usual | empty | changes))


def installed(folder: Path, **versions: str) -> str:
    """Make a folder as ``pip install --target`` does, with an empty package of each name. Return its path.

    ``one__two`` is the package ``two`` in the namespace ``one``.
    """
    for key, version in versions.items():
        name, file = key.replace("__", "_"), f"{key.replace('__', '/')}/__init__.py"
        about = folder / f"{name}-{version}.dist-info"
        for each in (about, (folder / file).parent):
            each.mkdir(parents=True, exist_ok=True)
        (folder / file).touch()
        (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        (about / "RECORD").write_text(f"{file},,\n{about.name}/METADATA,,\n")
    return str(folder)
