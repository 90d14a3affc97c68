"""Keep the host of the ``tcp`` store out of the worker group, so that a standby can replace any host that trains.

An agent on that host registers with ``Member.prefers_standby``. The first plan waits a limited time for enough other
nodes, and gives the slots to them. Afterwards, the store's host is the last standby to be used (``assignment.py``).

Once the store's host has a slot, it keeps the slot. Moving it would expose a healthy run to the risk of a resume, and
the loss of that host would still end the run. ``lmres status`` tells the operator how to request the move.
"""

from collections.abc import Sequence

from lmres.rendezvous.protocol.plan import format_names
from lmres.rendezvous.protocol.records import Member, RunConfig


def awaits_substitute(ready: Sequence[Member], config: RunConfig, *, joined: int) -> bool:
    """Return whether the store's host would have to train now, but not if more nodes joined.

    Args:
        ready: The healthy nodes that could get a slot.
        config: The run's settings.
        joined: The number of live agents, including those that cannot train.
    """
    others = sum(1 for member in ready if not member.prefers_standby)
    is_single_machine = others == 0 and len(ready) > 1
    if others == len(ready) or is_single_machine or config.elastic is not None:  # an elastic run has its own wait
        return False
    room = config.max_nodes - joined
    return others < config.min_nodes <= others + room


def hold_back(ordered: Sequence[Member], size: int) -> tuple[list[Member], str]:
    """Give the slots of the store's host to standbys, if there are enough of them on other hosts.

    All other nodes keep their slots, so racks still begin at the intended ranks.

    Args:
        ordered: The nodes of the first plan: one per slot, followed by the standbys.
        size: The number of slots.

    Returns:
        The new order, and a clause for the plan's reason, which may be empty.
    """
    nodes = list(ordered)
    slots = [slot for slot in range(size) if nodes[slot].prefers_standby]
    substitutes = [index for index in range(size, len(nodes)) if not nodes[index].prefers_standby]
    if not slots:
        return nodes, ""

    names = format_names([nodes[slot].node_id for slot in slots])
    if len(substitutes) < len(slots):
        return nodes, f"; the store's host ({names}) trains, because no standby on another host is available"
    for slot, index in zip(slots, substitutes, strict=False):
        nodes[slot], nodes[index] = nodes[index], nodes[slot]
    return nodes, f"; the store's host ({names}) is held back as a standby"
