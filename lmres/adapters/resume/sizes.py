"""Predict the sizes of a forward's outputs from those of its inputs, so that few forwards are needed to learn them.

Sizes are the dimensions of all tensors in a row. An output size is predicted if in all examples it is a linear function
of one input size, or of the product or sum of two, and all such functions agree. An input size may have a new value
only if the examples have several others near it: a few lengths in a row do not show a stride.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence

Sizes = tuple[int, ...]
ENOUGH_VALUES = 4
MAX_PAIRED = 8


def predict(examples: Mapping[Sizes, Sizes], inputs: Sizes) -> Sizes | None:
    """Return the output sizes for these input sizes, None if the examples (at least one) do not show them."""
    if inputs in examples:
        return examples[inputs]
    columns = sorted(column for column in set(zip(*examples, inputs, strict=True)) if len(set(column)) > 1)
    if not all(_is_covered(seen, new) for *seen, new in columns):
        return None
    for one, other in itertools.combinations(columns[:MAX_PAIRED], 2):
        pairs = list(zip(one, other, strict=True))
        columns += [tuple(a * b for a, b in pairs), tuple(a + b for a, b in pairs)]
        columns += [tuple(a * (b - 1) for a, b in pairs), tuple((a - 1) * b for a, b in pairs)]  # shifted tokens
    outputs = list(zip(*examples.values(), strict=True))
    found = {}
    for seen in set(outputs):
        values = {seen[0]} if len(set(seen)) == 1 else {_on_line(column, seen) for column in columns} - {None}
        size = values.pop() if len(values) == 1 else None
        if size is None or size < 0 <= min(seen) or size != int(size):
            return None
        found[seen] = int(size)
    return tuple(found[seen] for seen in outputs)


def guess(examples: Mapping[Sizes, Sizes], inputs: Sizes) -> Sizes:
    """Return the output sizes of the nearest example. Those that were equal to an input size follow it."""
    nearest = min(examples, key=lambda known: sum(abs(a - b) for a, b in zip(known, inputs, strict=True)))
    changed = {old: new for old, new in zip(nearest, inputs, strict=True) if old != new}
    columns = zip(examples[nearest], zip(*examples.values(), strict=True), strict=True)
    return tuple(size if len(set(seen)) == 1 < len(seen) else changed.get(size, size) for size, seen in columns)


def _is_covered(seen: Sequence[int], new: int) -> bool:
    least, most = min(seen), max(seen)
    return new in seen or (len(set(seen)) >= ENOUGH_VALUES and 2 * least - most <= new <= 2 * most - least)


def _on_line(xs: Sizes, ys: Sizes) -> float | None:
    """Return y for the last x, which has none yet, if the other points lie on one line."""
    points = list(zip(xs, ys, strict=False))
    (x0, y0), (x1, y1) = min(points), max(points)
    if x0 == x1 or any((y - y0) * (x1 - x0) != (y1 - y0) * (x - x0) for x, y in points):
        return None
    return y0 + (y1 - y0) * (xs[-1] - x0) / (x1 - x0)
