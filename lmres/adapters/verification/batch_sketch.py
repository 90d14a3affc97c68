"""Summarize a batch in 64 bits that tolerate rounding errors.

Floating-point inputs on a GPU may come from a frozen encoder or a teacher. Their last bits can differ between
processes, since cuDNN may choose other kernels in each. A hash would take such a batch for a different one.

A sketch has three bytes of a hash over everything that must be exact. Its other five bytes are rounded measures of the
floats: the logarithm of their norm, and four projections of their direction. Two sketches match if no measure differs
by more than one unit. Two unrelated batches match by chance less than once in 100,000 times.
"""

import math
from collections.abc import Sequence

import xxhash

NORM_UNIT = 0.01
PROJECTION_UNIT = 0.04
"""The quantization step of a projection, whose standard deviation is 1. Several times bfloat16's rounding error."""
_PROJECTIONS = 4
_HASH_BYTES = 3


def make_sketch(exact_hash: int, samples: Sequence[Sequence[float]]) -> int:
    """Compute the sketch of a batch, which is never 0.

    Args:
        exact_hash: A hash of the parts of the batch that must match exactly.
        samples: Some elements of each floating-point tensor.
    """
    log_norm = 0.0
    projections = [0.0] * _PROJECTIONS
    for tensor_index, sample in enumerate(samples):
        values = [value if math.isfinite(value) else 0.0 for value in sample]
        norm = math.hypot(*values)
        if not 0 < norm < math.inf:
            continue
        log_norm += math.log(norm)
        for position, value in enumerate(values):
            signs = xxhash.xxh32_intdigest(f"{tensor_index} {position}".encode())
            for axis in range(_PROJECTIONS):
                sign = 1 if signs >> axis & 1 else -1
                projections[axis] += sign * value / norm

    units = [log_norm / NORM_UNIT, *(projection / PROJECTION_UNIT for projection in projections)]
    measures = bytes(round(value / math.sqrt(len(samples))) % 256 for value in units)
    exact = (exact_hash | 1).to_bytes(8, "little")[:_HASH_BYTES]
    return int.from_bytes(exact + measures, "little")


def sketches_match(first: int, second: int) -> bool:
    """Return whether two sketches may be of the same batch. The value 0 stands for none, and matches nothing."""
    left = first.to_bytes(8, "little")
    right = second.to_bytes(8, "little")
    if not first or left[:_HASH_BYTES] != right[:_HASH_BYTES]:
        return False
    return all((a - b) % 256 in (0, 1, 255) for a, b in zip(left, right, strict=True))
