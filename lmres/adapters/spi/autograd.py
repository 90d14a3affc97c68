"""Walk the graph that autograd has recorded."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from typing import Any


def nodes_of(tensors: Iterable[Any]) -> Iterator[Any]:
    """Yield each node that a backward from these tensors would reach, once."""
    waiting = [tensor.grad_fn for tensor in tensors]
    seen = {None}
    while waiting:
        node = waiting.pop()
        if node not in seen:
            seen.add(node)
            yield node
            waiting += [following for following, _ in node.next_functions]


def saved_by(node: Any) -> Iterator[Any]:
    """Yield torch's ``SavedTensor`` for each tensor that a node keeps for its backward."""
    kind: type = type(node)
    for name in _saved_names(kind):
        try:
            saved = getattr(node, name)
        except RuntimeError:  # a backward has freed them
            continue
        yield from saved if isinstance(saved, tuple) else (saved,)


@functools.lru_cache(maxsize=1024)
def _saved_names(kind: type) -> list[str]:
    return [name for name in dir(kind) if name.startswith("_raw_saved_")]
