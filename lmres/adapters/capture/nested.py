"""Look into the containers and objects that a program passes around, without running any of its code."""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import torch

MISSING: Any = type("Missing", (), {"__repr__": lambda _: "(absent)"})()
"""Stands for an object or a value that does not exist, where None is a valid value."""
SEQUENCES = (list, tuple, deque)
_LEAVES = frozenset({type(None), bool, int, float, str})
_MAX_CHILDREN = 8


def items_of(container: Any) -> Any:
    if isinstance(container, dict):
        return dict.values(container)
    return container


def nested_items(items: Iterable[Any], depth: int = 2) -> Iterator[Any]:
    """Yield the items and the first few children of each, recursively up to ``depth`` levels."""
    for item in items:
        yield item
        cls = type(item)
        if depth and cls not in _LEAVES and not issubclass(cls, (torch.Tensor, type)):
            if cls in SEQUENCES or issubclass(cls, dict):
                children = item
            else:
                children = getattr(item, "__dict__", ())
            yield from nested_items(islice(items_of(children), _MAX_CHILDREN), depth - 1)
