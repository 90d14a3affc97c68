"""Reach the DataLoader of an iterator, without keeping the loader's workers alive."""

import weakref
from typing import Any

from torch.utils.data.dataloader import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter as LoaderIterator


class LoaderReference:
    """A reference from an iterator to a loader that holds this iterator. Calling it returns the loader.

    A strong reference would form a cycle, so the workers would outlive the program's last reference. The program may
    also keep only the iterator. A copy of the loader then takes its place, with the same dataset and samplers.
    """

    def __init__(self, loader: DataLoader) -> None:
        self._loader = weakref.ref(loader)
        self._class = type(loader)
        self._attributes: dict[str, Any] = {
            name: None if issubclass(type(value), LoaderIterator) else value for name, value in vars(loader).items()
        }
        self._copy: DataLoader | None = None

    def __call__(self) -> DataLoader:
        loader = self._loader()
        if loader is not None:
            return loader
        if self._copy is None:
            self._copy = object.__new__(self._class)
            vars(self._copy).update(self._attributes)
        return self._copy
