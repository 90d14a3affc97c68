"""Tell from a graph which objects cannot be seen into, and which iterators take their items from one."""

from collections.abc import Collection, Iterator

from lmres.adapters.variables.names import EXCLUDED_MODULES, LOGGING_PACKAGES, is_walked
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, Part, is_node

_STATELESS_PACKAGES = {
    *LOGGING_PACKAGES,
    *("lmres", "torch", "builtins", "typing", "types", "functools", "operator", "contextlib", "weakref", "re"),
    *("logging", "warnings", "threading", "_thread", "_io", "time", "os", "pathlib", "argparse", "signal"),
    *("csv", "_csv", "json", "datetime", "inspect", "abc", "tempfile", "unittest", "_struct"),
    *("tensor", "tokenizers", "tiktoken", "sentencepiece", "regex", "jinja2", "triton", "fsspec", "filelock"),
    *("deepspeed", "megatron", "lightning", "pytorch_lightning"),  # their adapters have left these parts out
}
"""Nothing of the training is lost with an inert object of these packages."""
_MAX_OBJECT_DEPTH = 2


def exclude_modules(modules: Collection[str]) -> None:
    """Leave the objects of these modules out of object graphs, and do not report those of their packages as opaque."""
    EXCLUDED_MODULES.update(modules)
    _STATELESS_PACKAGES.update(module.partition(".")[0] for module in modules)
    is_walked.cache_clear()


def is_queue(node: GraphNode) -> bool:
    module, _, name = node.label.partition(":")
    return node.kind in (Kind.INERT, Kind.HIDDEN) and "queue" in module and name.endswith("Queue")


def is_opaque(node: GraphNode) -> bool:
    """Return whether this object may hold something that the training depends on, and that no walk shows."""
    package = node.label.partition(":")[0].partition(".")[0]
    if package == "concurrent" and node.label.endswith("Executor"):  # what it works on is in its futures
        return False
    return node.kind in (Kind.UNKNOWN, Kind.INERT) and bool(package) and package not in _STATELESS_PACKAGES


def iter_upstream(graph: Graph, part: Part, skipped: Collection[int] = ()) -> Iterator[tuple[int, bool]]:
    """Yield an iterator and the nodes from which it may take its items, each with whether a generator holds it.
    ``known``: nodes that are left out."""
    pending = [(part, _MAX_OBJECT_DEPTH, False)]
    seen = set(skipped)
    while pending:
        part, depth, is_in_generator = pending.pop()
        if not is_node(part) or part[0] in seen:
            continue
        index = part[0]
        seen.add(index)
        yield index, is_in_generator

        node = graph[index]
        if node.kind is Kind.OBJECT:
            depth -= 1
        if node.kind is not Kind.PASS and depth >= 0:
            is_in_generator = node.kind is Kind.GENERATOR or (is_in_generator and node.first is None)
            pending += [(child, depth, is_in_generator) for child in (*node.values, *node.items)]


def has_opaque_source(graph: Graph, part: Part, restored: Collection[int] = ()) -> bool:
    """Return whether an iterator cannot be written: it takes its items from something that cannot be seen into, such as
    a queue, or the reader of a later shard. ``known``: nodes that are at their places."""
    for index, is_in_generator in iter_upstream(graph, part, restored):
        node = graph[index]
        if node.kind is Kind.HIDDEN:
            return True
        if is_in_generator and (is_queue(node) or (is_opaque(node) and node.first is None)):
            return True
    return False


def may_have_opaque_source(graph: Graph, part: Part) -> bool:
    """Return whether ``hides`` may become true later, when the iterator has replaced an object that it holds now."""
    for index, is_in_generator in iter_upstream(graph, part):
        node = graph[index]
        if node.kind is Kind.HIDDEN or (is_in_generator and is_opaque(node)):
            return True
    return False
