"""The grammar of messages."""

from __future__ import annotations


def counted(number: float, one: str, several: str = "") -> str:
    """Return "1 node" or "2 nodes". ``several``: if an s at the end is not enough, as for "node is"."""
    return f"{number if isinstance(number, int) else f'{number:g}'} {one if number == 1 else several or one + 's'}"
