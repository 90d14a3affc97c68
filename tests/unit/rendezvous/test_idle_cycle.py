"""While no record changes, a control cycle does no per-member work in the agent or the store.

The work is measured in executed lines.
"""

import sys

import pytest

from lmres.rendezvous.agent.node import usable_agents
from lmres.store.tcp.engine import StoreEngine
from tests.unit.rendezvous.kit import INTERVAL, Node, let


def usable(view):
    return view.memoize("usable", lambda: usable_agents(view))


def lines_of_a_round(hosts: int) -> int:
    engine, lines = StoreEngine(), list[str]()
    nodes = [Node(engine, f"n{number:03}", min_nodes=hosts, max_nodes=hosts) for number in range(hosts)]
    let(*nodes, ms=4 * INTERVAL, step_ms=INTERVAL)
    last = nodes[-1]
    assert last.outcome.formed is not None and last.agent.cache.decider_index() is None
    assert usable(last.agent.view)
    let(*nodes[:-1], ms=INTERVAL, step_ms=INTERVAL)
    before = sys.gettrace()

    def trace(frame, event, _argument):
        lines.append(event)
        return trace

    sys.settrace(trace)
    try:
        last.round(after_ms=INTERVAL)
        usable(last.agent.view)
    finally:
        sys.settrace(before)
    return len(lines)


@pytest.mark.slow
def test_a_heartbeat_does_not_grow_with_the_run() -> None:
    assert lines_of_a_round(100) < lines_of_a_round(34) + 66, "one line for each further host would show"
