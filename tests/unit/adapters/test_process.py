"""What depends on the clock of a process."""

from lmres.adapters.resume import process
from lmres.adapters.variables.nodes import Kind, Node


def test_a_moment_follows_the_new_clock_and_a_sum_of_seconds_stays() -> None:
    node = Node(Kind.SCOPE, "", ["start_time", "train_time", "elapsed_s"], [-2.0, -2.0, -2.0])
    process.reset_clocks([node], (-3.0, -1.0), [])
    assert node.values[0] > 0 and node.values[1:] == [-2.0, -2.0]
