"""Make the small tensors of skipped steps in advance, many at a time.

A skipped step calls each operator of torch only once, and then finds little of its code in the processor's caches. So
a single copy takes about three times as long as one of many in a row.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

MAX_COPIES = 64
MAX_BYTES = 1 << 16
"""Of the copies of one tensor that wait."""


def copies_of(source: Any) -> Callable[[], Any]:
    """Return a function that gives a new clone of this tensor at each call, with its own memory and with the graph of
    the source. On a device no clone waits, because its memory is scarce."""
    most = min(MAX_COPIES, MAX_BYTES // max(1, source.nbytes)) if source.is_cpu else 0
    if most <= 1:
        return source.clone  # type: ignore[no-any-return]
    stock: list[Any] = []
    count = 1

    def take() -> Any:
        nonlocal count
        if not stock:
            with torch.inference_mode(False):  # the mode of this call must not show in later ones
                stock.extend([source.clone() for _ in range(count)])
            count = min(2 * count, most)  # a shape may never come again
        return stock.pop()

    return take
