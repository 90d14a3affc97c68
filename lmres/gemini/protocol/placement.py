"""Decide which nodes hold the peer copies of each node's snapshots.

The scheme follows GEMINI (Wang et al., SOSP 2023, doi 10.1145/3600006.3613145), section 4. With N nodes and m copies,
including the original, groups of m nodes hold each other's snapshots. A snapshot is lost only if a whole group fails at
once, and no other placement with m copies has fewer such fatal sets of nodes. If m does not divide N, the last group is
larger and forms a ring, in which each node replicates to the next m - 1 nodes.

Nodes in one failure domain fail together, so a group should not contain two of them. The nodes are sorted by domain and
assigned to the N / m groups round-robin, which separates a domain's nodes unless they outnumber the groups. Copies that
still share a domain are then moved, one at a time, to the least loaded node of another domain.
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
    """Choose the nodes that hold peer copies for each active node. The order of the hosts does not matter.

    Args:
        active: The nodes that run workers.
        copies: The wanted number of copies of each snapshot, including the original.
        standbys: Idle nodes, which hold peer copies if the active nodes are too few or all in one failure domain.

    Returns:
        The ``copies - 1`` peers of each active node, or fewer if there are not enough nodes. Separating failure domains
        never raises a node's load above ``2 * (copies - 1)`` peer copies.
    """
    sorted_active = sorted(active, key=lambda host: (host.domain, host.node_id))
    sorted_standbys = sorted(standbys, key=lambda host: (host.domain, host.node_id))
    domains = {host.node_id: host.domain for host in (*sorted_active, *sorted_standbys)}

    peers: dict[str, list[str]] = {host.node_id: [] for host in sorted_active}
    for members in form_groups([host.node_id for host in sorted_active], copies):
        ring = _order_ring(members, domains, copies)
        offsets = range(1, min(copies, len(ring)))
        # In a group of exactly ``copies`` nodes, a node's successors are all other members.
        for index, node_id in enumerate(ring):
            peers[node_id] = [ring[(index + offset) % len(ring)] for offset in offsets]

    _assign_standbys(peers, [host.node_id for host in sorted_standbys], domains, copies)
    # This terminates, because each move reduces the number of copies that share a domain.
    while _separate_domains(peers, domains, copies):
        pass
    return {host.node_id: tuple(sorted(peers[host.node_id])) for host in sorted_active}


def form_groups(node_ids: Sequence[str], copies: int) -> list[list[str]]:
    """Assign nodes round-robin to groups of size ``copies``. The last group also takes the remainder."""
    num_groups = max(1, len(node_ids) // copies)
    num_assigned = num_groups * copies
    node_groups = [list(node_ids[first:num_assigned:num_groups]) for first in range(num_groups)]
    node_groups[-1] += node_ids[num_assigned:]
    return [group for group in node_groups if group]


def _order_ring(members: Sequence[str], domains: Mapping[str, str], copies: int) -> list[str]:
    """Greedily order a group so that nearby nodes in the ring are in different failure domains."""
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
    """Add standbys as peers of the nodes that have too few, preferring unused failure domains and low load.

    Args:
        peers: The peers of each active node. Updated in place.
        standbys: The node ids of the standbys.
        domains: The failure domain of each node.
        copies: The wanted number of copies of each snapshot, including the original.
    """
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
    """Move peer copies that share a failure domain with another copy of the same snapshot.

    Args:
        peers: The peers of each active node. Updated in place.
        domains: The failure domain of each node. Active nodes come first, so they win ties against standbys.
        copies: The wanted number of copies of each snapshot, including the original.

    Returns:
        Whether any copy moved, which may have freed capacity for further moves.
    """
    loads = Counter(holder for holders in peers.values() for holder in holders)
    max_load = 2 * (copies - 1)
    moved = False
    # Sets of domains outside of which no node has capacity. Valid until the next move.
    exhausted: set[frozenset[str]] = set()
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
