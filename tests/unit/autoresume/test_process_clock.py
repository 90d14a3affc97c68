"""What depends on the clock of a process."""

import time

from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.autoresume.program import process


def test_a_moment_follows_the_new_clock_and_a_sum_of_seconds_stays() -> None:
    node, before = (
        GraphNode(Kind.SCOPE, "", ["start_time", "train_time", "elapsed_s"], [2.0, 2.0, 2.0]),
        time.monotonic(),
    )
    process.shift_timestamps([node], [], (1.0, 3.0), lambda name: 0, is_new_job=False)
    assert before - 1 <= node.values[0] <= time.monotonic() - 1 and node.values[1:] == [2.0, 2.0]
