"""Wait for something that must happen, with a limit."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

BOUND_S = 30.0
"""The limit of a wait for something that must happen. It is generous, because tests run on busy machines."""


def until(condition: Callable[[], Any], what: str, bound_s: float = BOUND_S) -> Any:
    """Poll until the condition is true, and return its value."""
    end_s = time.monotonic() + bound_s
    while not (value := condition()):
        assert time.monotonic() < end_s, f"not within {bound_s} s: {what}"
        time.sleep(0.003)
    return value


def eventually(condition: Callable[[], Any], what: str = "the condition of the caller") -> Any:
    """The same within 20 s, for what needs no large process."""
    return until(condition, what, 20.0)
