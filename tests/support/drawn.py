"""Parameters of tests that have more cases than a check can run.

The release check runs the first few. Each round of a soak draws as many from its seed, ``LMRES_TESTS_SEED``.
"""

from __future__ import annotations

import os
import random
from collections.abc import Sequence

import pytest

VARIABLE = "LMRES_TESTS_SEED"
SEED = int(os.environ[VARIABLE]) if VARIABLE in os.environ else None


def cases(values: Sequence[object], count: int, *, in_default: int = 0) -> list[object]:
    """Return ``count`` of the values. The default check runs the first ``in_default``."""
    chosen = values[:count] if SEED is None else random.Random(SEED).sample(values, count)
    return [
        pytest.param(value, marks=[pytest.mark.drawn, *[pytest.mark.default] * (index < in_default)])
        for index, value in enumerate(chosen)
    ]


def seeds(count: int, *, in_default: int = 0) -> list[object]:
    return cases(range(10**7), count, in_default=in_default)
