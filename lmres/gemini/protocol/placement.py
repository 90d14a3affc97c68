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


def placement(
    active: Sequence[PlacedHost], copies: int, standbys: Sequence[PlacedHost] = ()
) -> dict[str, tuple[str, ...]]:
    """Return, for each active node, the other nodes that hold copies of its state.

    These are ``copies`` - 1 nodes, or fewer if there are not enough. The order of the hosts does not matter. Standbys
    hold copies if there are too few active nodes, or if all of them are in one domain. To separate domains, no node
    gets more than 2 * (``copies`` - 1) copies.
    """
    order = sorted(active, key=lambda h: (h.domain, h.node_id))
    spare = sorted(standbys, key=lambda h: (h.domain, h.node_id))
    domain = {h.node_id: h.domain for h in (*order, *spare)}
    partners: dict[str, list[str]] = {h.node_id: [] for h in order}
    for members in groups([h.node_id for h in order], copies):
        ring = _apart(members, domain, copies)
        for i, node_id in enumerate(ring):  # in a group of ``copies`` nodes, the next ones are all others
            partners[node_id] = [ring[(i + k) % len(ring)] for k in range(1, min(copies, len(ring)))]
    _fill_up(partners, [h.node_id for h in spare], domain, copies)
    while _move_apart(partners, domain, copies):  # it ends, since each move leaves one copy less in its own domain
        pass
    return {h.node_id: tuple(sorted(partners[h.node_id])) for h in order}


def groups(node_ids: Sequence[str], copies: int) -> list[list[str]]:
    """Deal the nodes to groups of ``copies`` in turn. The last group takes the rest, so it may be larger."""
    count = max(1, len(node_ids) // copies)
    dealt = [[node_ids[i] for i in range(g, count * copies, count) if i < len(node_ids)] for g in range(count)]
    dealt[-1] += node_ids[count * copies :]
    return [g for g in dealt if g]


def _apart(members: Sequence[str], domain: Mapping[str, str], copies: int) -> list[str]:
    """Order a group so that close neighbours are in different domains, as far as a greedy choice finds it."""
    left = list(members[1:])
    ring = [members[0]]
    while left:
        near = [domain[n] for n in ring[-(copies - 1) :]] if copies > 1 else []
        sizes = Counter(domain[n] for n in left)
        ring.append(min(left, key=lambda n: (near.count(domain[n]), -sizes[domain[n]], n)))
        left.remove(ring[-1])
    return ring


def _fill_up(partners: dict[str, list[str]], spare: Sequence[str], domain: Mapping[str, str], copies: int) -> None:
    loads = Counter[str]()
    for node_id, holders in partners.items():
        for _ in range(min(copies - 1 - len(holders), len(spare))):
            near = [domain[n] for n in (node_id, *holders)]
            holders.append(min(set(spare) - set(holders), key=lambda s: (domain[s] in near, loads[s], s)))
            loads[holders[-1]] += 1


def _move_apart(partners: dict[str, list[str]], domain: Mapping[str, str], copies: int) -> bool:
    """Move copies that would be lost together with their domain. Return whether any moved, which may free room.

    ``domain``: has the active nodes first.
    """
    loads = Counter(holder for holders in partners.values() for holder in holders)
    moved = False
    hopeless: set[frozenset[str]] = set()  # outside these domains no node has room, until the next move
    for node_id, holders in partners.items():
        for i, holder in enumerate(holders):
            near = [domain[n] for n in (node_id, *holders[:i])]
            if domain[holder] not in near:
                continue
            near += [domain[n] for n in holders[i + 1 :]]
            if frozenset(near) in hopeless:
                continue
            free = [n for n in domain if domain[n] not in near and loads[n] < 2 * (copies - 1)]
            if free:
                holders[i] = min(free, key=loads.__getitem__)
                moved = True
                loads[holder] -= 1
                loads[holders[i]] += 1
                hopeless.clear()
            else:
                hopeless.add(frozenset(near))
    return moved
