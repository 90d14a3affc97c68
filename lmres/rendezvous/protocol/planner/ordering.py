"""Sort nodes in the scheduler's order, so that neighbouring ranks run on neighbouring hosts.

Nodes are ordered by torchrun's ``--node-rank`` or else by the scheduler's host index, whichever is the first to have no
duplicates. Nodes without such an index follow, sorted by host name with ``gpu2`` before ``gpu10``. Agents on the same
host keep their order of registration.
"""

import re
from collections.abc import Mapping, Sequence

from lmres.rendezvous.protocol.records import Member, RunConfig

ORDER_WAIT_MS = 3_000
"""How long the first generation, once it has enough nodes, waits for nodes that may come earlier in the order."""
_DIGITS = re.compile(r"([0-9]{1,18})")


def in_scheduler_order(members: Sequence[Member]) -> list[Member]:
    """Sort members in the scheduler's order. The input must be in order of registration, which breaks ties."""
    return _sorted(members, _scheduler_indices(members))


def first_slots(members: Sequence[Member], config: RunConfig) -> list[Member]:
    """Order the members for the first plan: one per slot, followed by the standbys.

    If the nodes are numbered from 0, each node gets the slot with its number, and spare nodes fill the gaps. Otherwise
    one missing node would shift all later nodes, and racks would no longer begin at the intended ranks.
    """
    numbers = _scheduler_indices(members)
    ordered = _sorted(members, numbers)
    if config.elastic is not None:
        return ordered
    if min(numbers.values(), default=None) != 0 or max(numbers.values()) >= config.max_nodes:
        return ordered

    owners = {numbers[m.node_id]: m for m in ordered if m.node_id in numbers and numbers[m.node_id] < config.min_nodes}
    spares = iter(ordered[len(owners) :])
    active = []
    for slot in range(config.min_nodes):
        if slot in owners:
            active.append(owners[slot])
        else:
            active.append(next(spares))
    return [*active, *spares]


def may_change(members: Sequence[Member], config: RunConfig) -> bool:
    """Return whether a node that has not joined yet could still change the first plan's slot assignment."""
    if len(members) >= config.max_nodes:
        return False
    if config.elastic is not None:
        return len(members) < config.min_nodes + config.elastic.standbys
    if numbers := _scheduler_indices(members):
        return not set(range(config.min_nodes)) <= set(numbers.values())
    return len({m.host for m in members}) > 1


def _scheduler_indices(members: Sequence[Member]) -> dict[str, int]:
    """Return the node ranks, or else the host indices, by node id. Empty if neither is a unique numbering."""
    node_ranks = {m.node_id: m.node_rank for m in members if m.node_rank is not None}
    host_indices = {m.node_id: m.host_index for m in members if m.host_index is not None}
    for numbers in (node_ranks, host_indices):
        if numbers and len(set(numbers.values())) == len(numbers):
            return numbers
    return {}


def _natural_sort_key(host: str) -> list[int | str]:
    """Split a host name into alternating text and numbers, so that ``gpu2`` sorts before ``gpu10``."""
    return [int(part) if index % 2 else part for index, part in enumerate(_DIGITS.split(host))]


def _sorted(members: Sequence[Member], numbers: Mapping[str, int]) -> list[Member]:
    host_keys = {m.host: _natural_sort_key(m.host) for m in members}
    return sorted(members, key=lambda m: (m.node_id not in numbers, numbers.get(m.node_id, 0), host_keys[m.host]))
