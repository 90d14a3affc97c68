"""Which nodes hold copies of which node's state.

Source: GEMINI (Wang et al., SOSP 2023, doi 10.1145/3600006.3613145), section 4. With N nodes and m copies (the node's
own one included), groups of m nodes hold each other's states. A state is lost only if a whole group is lost at once. No
placement with as many copies has fewer such sets of nodes. If m does not divide N, the last group is larger and forms a
ring: each node's copies are on the next m - 1 nodes.

The nodes of one failure domain are lost together, so a group should not have two of them. The nodes are sorted by
domain and dealt to the groups in turn. Then no group of N / m gets two nodes of one domain, unless the domain has more
nodes than there are groups. Copies that still share a domain are moved one by one, to the least loaded node of another
domain.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class PlacedHost:
    """A node, and the failure domain that it belongs to."""

    node_id: str
    domain: str


def place_copies(
    active: Sequence[PlacedHost], copies: int, standbys: Sequence[PlacedHost] = ()
) -> dict[str, tuple[str, ...]]:
    """Return, for each active node, the other nodes that hold copies of its state.

    These are ``copies`` - 1 nodes, or fewer if there are not enough. The order of the hosts does not matter. Standbys
    hold copies if there are too few active nodes, or if all of them are in one domain. To separate domains, no node
    gets more than 2 * (``copies`` - 1) copies.
    """
    sorted_active = sorted(active, key=lambda host: (host.domain, host.node_id))
    sorted_standbys = sorted(standbys, key=lambda host: (host.domain, host.node_id))
    domains = {host.node_id: host.domain for host in (*sorted_active, *sorted_standbys)}

    peers: dict[str, list[str]] = {host.node_id: [] for host in sorted_active}
    for members in form_groups([host.node_id for host in sorted_active], copies):
        ring = _order_ring(members, domains, copies)
        offsets = range(1, min(copies, len(ring)))
        for index, node_id in enumerate(ring):  # in a group of ``copies`` nodes, the next ones are all others
            peers[node_id] = [ring[(index + offset) % len(ring)] for offset in offsets]

    _assign_standbys(peers, [host.node_id for host in sorted_standbys], domains, copies)
    while _separate_domains(peers, domains, copies):  # it ends, since each move leaves one copy less in its own domain
        pass
    return {host.node_id: tuple(sorted(peers[host.node_id])) for host in sorted_active}


def form_groups(node_ids: Sequence[str], copies: int) -> list[list[str]]:
    """Deal the nodes to groups of ``copies`` in turn. The last group takes the rest, so it may be larger."""
    num_groups = max(1, len(node_ids) // copies)
    num_assigned = num_groups * copies
    node_groups = [list(node_ids[first:num_assigned:num_groups]) for first in range(num_groups)]
    node_groups[-1] += node_ids[num_assigned:]
    return [group for group in node_groups if group]


def _order_ring(members: Sequence[str], domains: Mapping[str, str], copies: int) -> list[str]:
    """Order a group so that close neighbours are in different domains, as far as a greedy choice finds it."""
    remaining = list(members[1:])
    ring = [members[0]]
    while remaining:
        neighbors = ring[-(copies - 1) :] if copies > 1 else []
        nearby_domains = [domains[node] for node in neighbors]
        domain_sizes = Counter(domains[node] for node in remaining)
        next_node = min(
            remaining, key=lambda node: (nearby_domains.count(domains[node]), -domain_sizes[domains[node]], node)
        )
        ring.append(next_node)
        remaining.remove(next_node)
    return ring


def _assign_standbys(
    peers: dict[str, list[str]], standbys: Sequence[str], domains: Mapping[str, str], copies: int
) -> None:
    loads = Counter[str]()
    for node_id, holders in peers.items():
        missing_copies = copies - 1 - len(holders)
        for _ in range(min(missing_copies, len(standbys))):
            used_domains = [domains[node] for node in (node_id, *holders)]
            candidates = set(standbys) - set(holders)
            standby = min(candidates, key=lambda node: (domains[node] in used_domains, loads[node], node))
            holders.append(standby)
            loads[standby] += 1


def _separate_domains(peers: dict[str, list[str]], domains: Mapping[str, str], copies: int) -> bool:
    """Move copies that would be lost together with their domain. Return whether any moved, which may free room.

    ``domain``: has the active nodes first.
    """
    loads = Counter(holder for holders in peers.values() for holder in holders)
    max_load = 2 * (copies - 1)
    moved = False
    exhausted: set[frozenset[str]] = set()  # outside these domains no node has room, until the next move
    for node_id, holders in peers.items():
        for index, holder in enumerate(holders):
            used_domains = [domains[node] for node in (node_id, *holders[:index])]
            if domains[holder] not in used_domains:
                continue
            used_domains += [domains[node] for node in holders[index + 1 :]]
            if frozenset(used_domains) in exhausted:
                continue

            candidates = [node for node in domains if domains[node] not in used_domains and loads[node] < max_load]
            if candidates:
                holders[index] = min(candidates, key=loads.__getitem__)
                moved = True
                loads[holder] -= 1
                loads[holders[index]] += 1
                exhausted.clear()
            else:
                exhausted.add(frozenset(used_domains))
    return moved
