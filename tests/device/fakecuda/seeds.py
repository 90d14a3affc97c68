"""``FAKECUDA_SEED`` turns on the timing (``timing``) and the rounding noise (``noise``) of a real GPU.

The variables are read when the device is first used, because a fork server imports this package before it has a rank.
"""

from __future__ import annotations

import os
import random


def is_set() -> bool:
    return bool(os.environ.get("FAKECUDA_SEED"))


def rank() -> int:
    return int(os.environ.get("RANK", "0"))


def for_job(purpose: str) -> random.Random:
    """Return a generator that draws the same numbers in all processes with this seed."""
    return random.Random(f"{os.environ['FAKECUDA_SEED']} {purpose}")


def for_process(purpose: str) -> random.Random:
    """Return a generator that draws other numbers on each rank, and after each restart."""
    return for_job(f"{purpose} {rank()} {os.environ.get('LMRES_GENERATION', '1')}")
