"""Broadcasts of tensors that are the same on every rank. In quorum mode, another rank sends them if the source is lost.

``broadcast_object_list`` is not meant: there only the source has the bytes.
"""

from collections.abc import Iterator
from contextlib import contextmanager

_active_blocks: list[None] = []


@contextmanager
def any_source() -> Iterator[None]:
    """Mark the broadcasts within this block."""
    _active_blocks.append(None)
    try:
        yield
    finally:
        _active_blocks.pop()


def is_any_source_allowed() -> bool:
    """Return whether the program is within such a block."""
    return bool(_active_blocks)
