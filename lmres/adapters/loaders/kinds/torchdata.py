"""Support for torchdata's ``StatefulDataLoader``."""

import itertools
from typing import Any

from torch.utils.data.dataloader import _BaseDataLoaderIter as LoaderIterator

from lmres.adapters.loaders.kinds.base import DataLoaderKind


class TorchDataKind(DataLoaderKind):
    """``StatefulDataLoader``. Its iterators hold the state, and accept it as a constructor argument."""

    holds_iterator = True
    prefers_object_graph = True

    def matches(self, loader: Any) -> bool:
        return "next_iter_state" in getattr(loader, "__dict__", ())

    def get_state(self, loader: Any, iterator: LoaderIterator) -> object:
        return iterator.state_dict()

    def set_state(self, loader: Any, state: Any) -> None:
        loader.load_state_dict(state)

    def restart(self, loader: Any, iterator: LoaderIterator, state: Any) -> None:
        type(iterator).__init__(iterator, loader, state)

    def restart_stream(self, loader: Any, iterator: LoaderIterator, state: Any) -> None:
        iterator.load_state_dict(state)

    def on_first_index(self, iterator: LoaderIterator) -> None:
        # torchdata advances a stateless sampler lazily. Force that now, so that it shuffles with the right RNG state.
        indices = iterator._sampler_iter
        if type(indices) is itertools.islice:
            first = list(itertools.islice(indices, 1))
            iterator._sampler_iter = itertools.chain(first, indices)

    def set_sampler_count(self, iterator: LoaderIterator, count: int) -> None:
        if hasattr(iterator, "_sampler_iter_yielded"):
            iterator._sampler_iter_yielded = count
