"""Let a loop take its current item again, because that item is a batch of the rank's own samples.

At the restore point, the innermost loop has already taken an item. A joining replica's is the first of the epoch, and
the donor's belongs to another rank. A data loader refills such a batch by itself. For built-in iterators and
generators, the donor's graph is written once with the loop one item back, and the loop then takes this rank's item.
"""

import itertools
from types import FrameType
from typing import Any

from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, is_node
from lmres.adapters.variables.scopes import scope_of, scopes
from lmres.autoresume.program.source import SourceLoop

_WRAPPERS = ("builtins:enumerate", "builtins:zip", "builtins:map")


def rewind_loop(graph: Graph, frame: FrameType) -> bool:
    """Move the innermost loop of a frame one item back in a captured graph. Return whether that is possible."""
    name = next(name for name, scope in scopes(frame).items() if scope.frame is frame)
    scope = graph[0].parts().get(name)
    return scope is not None and bool(graph[scope[0]].items) and _rewind(graph, graph[scope[0]].items[-1])


def _rewind(graph: Graph, part: Any) -> bool:
    node = graph[part[0]]
    if node.kind is Kind.GENERATOR:
        return bool(node.items) and _rewind(graph, node.items[-1])
    if node.kind is not Kind.ITERATOR:
        return False
    if node.label not in _WRAPPERS:
        return node.label == "builtins:iter" and _rewind_sequence(node, graph[node.items[0][0]])

    if node.label == "builtins:enumerate":
        node.items = [node.items[0], node.items[1] - 1]
    sources = node.items[1:] if node.label == "builtins:map" else node.items  # a map's first item is its function
    return all(_rewind(graph, source) for source in sources if is_node(source))


def _rewind_sequence(iterator: GraphNode, sequence: GraphNode) -> bool:
    (position,) = iterator.values
    if sequence.label == "range":  # the graph has only its remainder
        start, stop, step = sequence.data
        sequence.data = [start - step, stop, step]
    elif type(position) is int:
        iterator.values = [position - 1]
    return sequence.label == "range" or type(position) is int


def take_items(frame: FrameType, loop: SourceLoop, count: int) -> None:
    """Let the innermost ``for`` loop of a frame take further items at its head, without running its body."""
    slots = control_flow(frame.f_code).iterator_slots(frame.f_lasti)
    targets: dict[str, object] = {}
    loop.advance_until(itertools.islice(frames.read_stack(frame, slots[-1]), count), targets, lambda: False)
    scope = scope_of(frame)
    for name in targets.keys() & set(loop.target_names):
        scope.assign(name, targets[name])
