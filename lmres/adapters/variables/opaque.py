"""Identifies the opaque objects in an object graph, and the iterators that read from them."""

from collections.abc import Collection, Iterator

from lmres.adapters.spi.hints import EXCLUDED_MODULES
from lmres.adapters.variables.names import LOGGING_PACKAGES, is_walked
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, Part, is_node

_PACKAGES_WITHOUT_READERS = {
    *LOGGING_PACKAGES,
    *("lmres", "torch", "builtins", "typing", "types", "functools", "operator", "contextlib", "weakref", "re"),
    *("logging", "warnings", "threading", "_thread", "_io", "time", "os", "pathlib", "argparse", "signal"),
    *("csv", "_csv", "json", "datetime", "inspect", "abc", "tempfile", "unittest", "_struct"),
    *("tensor", "tokenizers", "tiktoken", "sentencepiece", "regex", "jinja2", "triton", "fsspec", "filelock"),
    *("deepspeed", "megatron", "lightning", "pytorch_lightning"),  # inert only where their adapters exclude them
}
"""Packages whose resources and opaque objects deliver no items to a generator that holds them."""
_MAX_OBJECT_DEPTH = 2


def exclude_modules(modules: Collection[str]) -> None:
    """Leave the objects of these modules out of object graphs, and do not report those of their packages as opaque."""
    EXCLUDED_MODULES.update(modules)
    _PACKAGES_WITHOUT_READERS.update(module.partition(".")[0] for module in modules)
    is_walked.cache_clear()


def is_queue(node: GraphNode) -> bool:
    module, _, name = node.label.partition(":")
    return node.kind in (Kind.INERT, Kind.HIDDEN) and "queue" in module and name.endswith("Queue")


def is_opaque(node: GraphNode) -> bool:
    """Return whether an iterator may read its items from an object whose position a walk cannot see."""
    package = node.label.partition(":")[0].partition(".")[0]
    if package == "concurrent" and node.label.endswith("Executor"):  # an executor's work is in its futures
        return False
    return node.kind in (Kind.UNKNOWN, Kind.INERT) and bool(package) and package not in _PACKAGES_WITHOUT_READERS


def iter_upstream(graph: Graph, part: Part, skipped: Collection[int] = ()) -> Iterator[tuple[int, bool]]:
    """Yield an iterator's node and the nodes that the iterator may read its items from.

    Args:
        graph: The object graph.
        part: The reference to the iterator.
        skipped: The indices of nodes that are not visited.

    Yields:
        The index of each node, and whether a generator holds the node.
    """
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
        if node.kind in (Kind.OBJECT, Kind.PICKLED):
            depth -= 1
        if node.kind is not Kind.PASS and depth >= 0:
            is_in_generator = node.kind is Kind.GENERATOR or (is_in_generator and node.first is None)
            pending += [(child, depth, is_in_generator) for child in (*node.values, *node.items)]


def has_opaque_source(graph: Graph, part: Part, restored: Collection[int] = ()) -> bool:
    """Return whether an iterator cannot be restored because it reads from an opaque object.

    Examples are a queue, or the reader of a data shard that was opened during training.

    Args:
        graph: The object graph.
        part: The reference to the iterator.
        restored: The indices of nodes to ignore, because their positions are already restored.
    """
    for index, is_in_generator in iter_upstream(graph, part, restored):
        node = graph[index]
        if node.kind is Kind.HIDDEN:
            return True
        if is_in_generator and (is_queue(node) or (is_opaque(node) and node.first is None)):
            return True
    return False


def may_have_opaque_source(graph: Graph, part: Part) -> bool:
    """Return whether ``has_opaque_source`` may become true once the iterator replaces an object that it holds."""
    for index, is_in_generator in iter_upstream(graph, part):
        node = graph[index]
        if node.kind is Kind.HIDDEN or (is_in_generator and is_opaque(node)):
            return True
    return False
