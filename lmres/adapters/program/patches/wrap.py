"""Hide from the engine what a function of torch or of a framework does."""

from __future__ import annotations

from typing import Any

from torch.compiler import is_compiling

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi.engine import Position


def shield(engine: Position, owner: Any, name: str) -> None:
    """Let the forwards and steps inside a function not count as the program's. Raises AttributeError."""

    def shielded(original: Any) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            if is_compiling():
                return original(*args, **kwargs)
            with engine.ours:
                return original(*args, **kwargs)

        return call

    patches.wrap(table.EMPTY_STEPS, owner, name, shielded)
