"""Support for Grain's dataset iterators."""

from typing import Any

from lmres.adapters.loaders.kinds.base import IteratorKind


class GrainKind(IteratorKind):
    """``grain.DatasetIterator``. Prefetch threads modify its attributes, so only its state gives its position."""

    def matches(self, cls: type) -> bool:
        return any(base.__name__ == "DatasetIterator" and base.__module__.startswith("grain.") for base in cls.__mro__)

    def get_state(self, iterator: Any) -> object:
        return iterator.get_state()

    def set_state(self, iterator: Any, state: Any) -> None:
        iterator.set_state(state)
