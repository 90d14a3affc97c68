"""Tell from a graph which objects cannot be seen into, and which iterators take their items from one."""

from collections.abc import Collection, Iterator

from lmres.adapters.variables.names import REPORTERS
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, Part, is_node

_WITHOUT_STATE = frozenset(
    {
        *REPORTERS,
        *("lmres", "torch", "builtins", "typing", "types", "functools", "operator", "contextlib", "weakref", "re"),
        *("logging", "warnings", "threading", "_thread", "_io", "time", "os", "pathlib", "argparse", "signal"),
        *("csv", "_csv", "json", "datetime", "inspect", "abc", "tempfile", "unittest", "_struct"),
        *("tensor", "tokenizers", "tiktoken", "sentencepiece", "regex", "jinja2", "triton", "fsspec", "filelock"),
        "streaming",  # its loader's pass has its place
        *("deepspeed", "megatron", "lightning", "pytorch_lightning"),  # their adapters have left these parts out
    }
)
"""Nothing of the training is lost with an inert object of these packages."""


def is_queue(node: GraphNode) -> bool:
    module, _, name = node.label.partition(":")
    return node.kind in (Kind.INERT, Kind.HIDDEN) and "queue" in module and name.endswith("Queue")


def is_opaque(node: GraphNode) -> bool:
    """Return whether this object may hold something that the training depends on, and that no walk shows."""
    package = node.label.partition(":")[0].partition(".")[0]
    if package == "concurrent" and node.label.endswith("Executor"):  # what it works on is in its futures
        return False
    return node.kind in (Kind.UNKNOWN, Kind.INERT) and bool(package) and package not in _WITHOUT_STATE


def inside(graph: Graph, part: Part, known: Collection[int] = ()) -> Iterator[tuple[int, bool]]:
    """Yield an iterator and the nodes from which it may take its items, each with whether a generator holds it.
    ``known``: nodes that are left out."""
    waiting = [(part, 2, False)]
    seen = set(known)
    while waiting:
        part, depth, is_in_generator = waiting.pop()
        if not is_node(part) or part[0] in seen:
            continue
        seen.add(part[0])
        yield part[0], is_in_generator
        node = graph[part[0]]
        if node.kind is not Kind.PASS and (depth := depth - (node.kind is Kind.OBJECT)) >= 0:
            is_in_generator = node.kind is Kind.GENERATOR or (is_in_generator and node.first is None)
            waiting += [(each, depth, is_in_generator) for each in (*node.values, *node.items)]


def hides(graph: Graph, part: Part, known: Collection[int] = ()) -> bool:
    """Return whether an iterator cannot be written: it takes its items from something that cannot be seen into, such as
    a queue, or the reader of a later shard. ``known``: nodes that are at their places."""
    return any(
        (node := graph[at]).kind is Kind.HIDDEN
        or (is_in_generator and (is_queue(node) or (is_opaque(node) and node.first is None)))
        for at, is_in_generator in inside(graph, part, known)
    )


def may_hide(graph: Graph, part: Part) -> bool:
    """Return whether ``hides`` may become true later, when the iterator has replaced an object that it holds now."""
    held = ((graph[at], is_in_generator) for at, is_in_generator in inside(graph, part))
    return any(node.kind is Kind.HIDDEN or (is_in_generator and is_opaque(node)) for node, is_in_generator in held)
