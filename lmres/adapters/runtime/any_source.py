"""Broadcasts of tensors that are the same on every rank. In quorum mode, another rank sends them if the source is lost.

``broadcast_object_list`` is not meant: there only the source has the bytes.
"""

from collections.abc import Iterator
from contextlib import contextmanager

_open: list[None] = []


@contextmanager
def any_source() -> Iterator[None]:
    """Mark the broadcasts within this block."""
    _open.append(None)
    try:
        yield
    finally:
        _open.pop()


def may_come_from_any() -> bool:
    """Return whether the program is within such a block."""
    return bool(_open)
