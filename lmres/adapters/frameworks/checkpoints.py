"""Functions that adapters of earlier releases call. A loop is sought, so it need not begin at a checkpoint."""

from __future__ import annotations

from typing import Any


def saved(engine: Any, path: Any) -> None:
    """Do nothing."""


def to_begin_with(engine: Any) -> None:
    """Return None: the framework begins as the program says."""
