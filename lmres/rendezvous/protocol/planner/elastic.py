"""Compute the group size of an elastic run, where every node that joins trains, as with torch's ``c10d`` backend.

The run starts as soon as the expected nodes (``RunConfig.min_nodes``) and the standbys have joined. With fewer nodes,
it starts after ``last_call_timeout`` if at least ``ElasticRange.min_nodes`` can train. It then shrinks and grows as
under ``recovery.on_no_standby: shrink``, but never below that minimum.
"""

from lmres.rendezvous.protocol.records import RunConfig


def nodes_needed(config: RunConfig) -> int:
    """Return the smallest number of nodes with which the run can start."""
    if config.elastic is None:
        return config.min_nodes
    return config.elastic.min_nodes


def group_size(config: RunConfig, available: int) -> int:
    """Return how many nodes should train if ``available`` healthy nodes have joined."""
    if config.elastic is None:
        return config.min_nodes
    without_standbys = min(available, config.max_nodes) - config.elastic.standbys
    return max(config.elastic.min_nodes, without_standbys)


def may_shrink_to(config: RunConfig, nodes: int) -> bool:
    """Return whether a group that is allowed to shrink may continue with this many nodes."""
    if config.elastic is None:
        return nodes > 0
    return nodes >= config.elastic.min_nodes
