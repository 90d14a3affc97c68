"""Marks broadcasts whose tensors are already identical on every rank.

If the source of such a broadcast is lost in quorum mode, another rank can send the tensors instead. Do not mark
``broadcast_object_list``, because only its source has the serialized objects.
"""

from collections.abc import Iterator
from contextlib import contextmanager

_active_blocks: list[None] = []


@contextmanager
def any_source() -> Iterator[None]:
    """Allow any rank to replace a lost source for the broadcasts inside this context."""
    _active_blocks.append(None)
    try:
        yield
    finally:
        _active_blocks.pop()


def is_any_source_allowed() -> bool:
    """Return whether an ``any_source`` context is active."""
    return bool(_active_blocks)
