"""Compare the settings that all agents of a run must share, and say why an agent is refused."""

from __future__ import annotations

import json
from collections.abc import Iterable

from lmres.policy.schema import diff_policies
from lmres.rendezvous.protocol.records import RunConfig
from lmres.system.words import counted


def config_difference(mine: RunConfig, theirs: RunConfig | None) -> str:
    """Return a text that names each different field with both values, or "" if the agents agree.

    The agents of the run show it too, so it must be clear on every host.
    """
    if theirs is None:
        return ""
    names = {
        "min_nodes": "--nnodes (MIN)",
        "max_nodes": "--nnodes (MAX)",
        "local_world_size": "--nproc-per-node",
        "role": "--role",
        "heartbeat_interval_ms": "heartbeat.interval_s (ms)",
        "heartbeat_timeout_ms": "heartbeat.timeout_s (ms)",
    }
    sides = (f"{mine.written_by} has", "the run has")
    found = [
        f"{label}: {sides[0]} {getattr(mine, name)!r}, {sides[1]} {getattr(theirs, name)!r}"
        for name, label in names.items()
        if getattr(mine, name) != getattr(theirs, name)
    ]
    if mine.policy != theirs.policy:
        found += _policy_difference(mine.policy, theirs.policy, sides)
    if not found:
        return ""
    return (
        f"node {mine.written_by!r} has other settings than the run that {theirs.written_by!r} began: "
        f"{'; '.join(found)}. Start every agent with the same options and the same policy file"
    )


def name_in_use(node_id: str, holder: str) -> str:
    """Return why a second agent with this id is refused."""
    return (
        f"node_id {node_id!r} is in use by a live agent: {holder}. "
        f"Give each agent its own, for example --rdzv-conf=node_id=NAME"
    )


def too_many(limit: int, names: Iterable[str]) -> str:
    """Return why an agent is refused by a run that is full."""
    return (
        f"this run takes {counted(limit, 'agent')} at most (--nnodes) and already has {', '.join(names)}. "
        f"End one of them, or start the run with a larger MAX in --nnodes=MIN:MAX"
    )


def _policy_difference(mine: str | None, theirs: str | None, sides: tuple[str, str]) -> list[str]:
    """Return a line for each different field of two policies, given as JSON text."""
    if mine is None or theirs is None:
        has = ["no" if policy is None else "a" for policy in (mine, theirs)]
        return [f"{sides[0]} {has[0]} policy file, {sides[1]} {has[1]} policy file"]
    lines = diff_policies(json.loads(mine), json.loads(theirs), sides)
    return [f"policy {line}" for line in lines] or ["policy text differs"]
