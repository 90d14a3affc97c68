"""The grammar of messages."""

from __future__ import annotations

from collections.abc import Iterable


def counted(number: float, one: str, several: str = "") -> str:
    """Return "1 node" or "2 nodes". ``several``: if an s at the end is not enough, as for "node is"."""
    return f"{number if isinstance(number, int) else f'{number:g}'} {one if number == 1 else several or one + 's'}"


def first_few(things: Iterable[object], most: int = 8) -> str:
    """Return "a, b and 3 more", or "none"."""
    texts = list(map(str, things))
    shown = ", ".join(texts[:most]) or "none"
    return f"{shown} and {len(texts) - most} more" if len(texts) > most else shown
