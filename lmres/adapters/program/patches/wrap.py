"""Hide from the engine what a function of torch or of a framework does."""

from __future__ import annotations

from collections.abc import Callable

from torch.compiler import is_compiling

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi.engine import Position


def shield(engine: Position, owner: object, name: str) -> None:
    """Let the forwards and steps inside a function not count as the program's. Raises AttributeError."""

    def shielded(original: Callable[..., object]) -> Callable[..., object]:
        def call(*args: object, **kwargs: object) -> object:
            if is_compiling():
                return original(*args, **kwargs)
            with engine.ours:
                return original(*args, **kwargs)

        return call

    patches.wrap(table.EMPTY_STEPS, owner, name, shielded)
