"""Put nodes in the scheduler's order, so that neighbouring ranks are on neighbouring hosts.

The order comes from the first of these in which no two nodes have the same number: torchrun's ``--node-rank``, then
the scheduler's index of the host. Nodes without such a number follow, by host name, with ``gpu2`` before ``gpu10``.
Agents of one host keep the order in which they have registered.
"""

import re
from collections.abc import Mapping, Sequence

from lmres.rendezvous.protocol.records import Member, RunConfig

ORDER_WAIT_MS = 3_000
"""How long a first start that has enough nodes waits for those that may come before them in the order."""
_DIGITS = re.compile(r"([0-9]{1,18})")


def in_scheduler_order(members: Sequence[Member]) -> list[Member]:
    """Return these members in the scheduler's order. They are given in order of registration."""
    return _sorted(members, _scheduler_indices(members))


def first_slots(members: Sequence[Member], config: RunConfig) -> list[Member]:
    """Return these members in the order of the first plan: one for each slot, then the standbys.

    If the nodes are numbered from 0, each gets the slot of its number, and later ones stand in for those that are
    missing. Otherwise one missing node would move all after it, and no rack would begin at the intended rank.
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
    """Return whether a node that has not joined yet may belong to the first ``min_nodes``."""
    if len(members) >= config.max_nodes:
        return False
    if config.elastic is not None:
        return len(members) < config.min_nodes + config.elastic.standbys
    if numbers := _scheduler_indices(members):
        return not set(range(config.min_nodes)) <= set(numbers.values())
    return len({m.host for m in members}) > 1


def _scheduler_indices(members: Sequence[Member]) -> dict[str, int]:
    """Return the numbers that give the order, by node id."""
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
