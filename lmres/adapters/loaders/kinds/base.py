"""Base classes for data loader kinds. Choose one by the object that knows the position in the data.

A kind is stateless, and must not import its library, which may not be installed. The states that it returns are stored
in snapshots, so they must be plain data: numbers, strings, and lists or dicts of these.
"""

from abc import ABC, abstractmethod
from typing import Any, ClassVar

from torch.utils.data.dataloader import _BaseDataLoaderIter as LoaderIterator


class LoaderKind:
    """Options that all kinds share."""

    excluded_modules: ClassVar[tuple[str, ...]] = ()
    """Modules whose objects are left out of snapshots, because they hold threads, connections or shared memory.

    The kind restores the position, so opaque objects from the packages of these modules are not reported as lost state.
    """

    def omits_shuffle_buffer(self, dataset: object) -> bool:
        """Return whether a dataset has a shuffle buffer that its state leaves out, so that it must be reread instead.

        This is called for every iterable dataset, and for the stateful datasets that it wraps.
        """
        return False


class StreamKind(LoaderKind, ABC):
    """An ``IterableDataset`` that tracks its own position.

    The methods run in the process that reads the dataset, so each DataLoader worker has a separate state.
    """

    @abstractmethod
    def matches(self, dataset: Any) -> bool:
        """Return whether the dataset of a DataLoader is of this kind."""

    @abstractmethod
    def get_state(self, dataset: Any) -> object:
        """Return the position after the last yielded sample, or None to have the dataset reread from its start."""

    @abstractmethod
    def set_state(self, dataset: Any, state: Any) -> None:
        """Make the next ``iter(dataset)`` continue from a result of ``get_state``."""


class SeekableStreamKind(LoaderKind, ABC):
    """An ``IterableDataset`` that does not track its position, but can start at a given sample of an epoch.

    lmres counts the batches. The methods run in the training process, even if the DataLoader has workers.
    """

    @abstractmethod
    def matches(self, dataset: Any) -> bool:
        """Return whether the dataset of a DataLoader is of this kind."""

    @abstractmethod
    def get_start_state(self, dataset: Any) -> dict[str, Any]:
        """Return the state at which the current pass started, such as its epoch."""

    @abstractmethod
    def seek(self, dataset: Any, start_state: dict[str, Any], samples: int) -> None:
        """Make the next pass start ``samples`` samples of this rank after ``start_state``."""

    @abstractmethod
    def seek_to_end(self, dataset: Any, start_state: dict[str, Any]) -> None:
        """Mark the pass that started at ``start_state`` as finished."""

    def can_skip(self, dataset: Any) -> bool:
        """Return whether the dataset yields exactly one item per sample. Otherwise the pass is reread."""
        return True

    def finish_seek(self, dataset: Any, start_state: dict[str, Any]) -> None:
        """Hook that runs after a ``seek`` if the dataset counts its passes, once the pass has delivered a batch."""

    def count_passes(self, dataset: Any) -> int | None:
        """Return how many passes have begun, if the dataset counts them to choose the order of its next pass.

        A pass begins when its first sample is requested. A kind that returns a number implements the next two methods.
        """
        return None

    def set_pass_count(self, dataset: Any, count: int) -> None:
        """Restore a result of ``count_passes``."""
        raise NotImplementedError

    def get_pending_state(self, dataset: Any, count: int) -> dict[str, Any]:
        """Like ``get_start_state``, for a pass that follows ``count`` passes, and that may not have begun yet."""
        raise NotImplementedError


class DataLoaderKind(LoaderKind, ABC):
    """A ``DataLoader`` subclass that tracks its own position, including that of its workers' datasets."""

    holds_iterator: ClassVar[bool] = False
    """Whether the loader references its iterator. lmres then references the loader weakly, to avoid a cycle."""
    prefers_object_graph: ClassVar[bool] = False
    """Whether to restore an in-process iterable dataset from its variables, and use the state only if it is opaque."""

    @abstractmethod
    def matches(self, loader: Any) -> bool:
        """Return whether a DataLoader is of this kind."""

    @abstractmethod
    def get_state(self, loader: Any, iterator: LoaderIterator) -> object:
        """Return the position after the last batch that ``iterator`` returned. Prefetched batches do not count."""

    @abstractmethod
    def set_state(self, loader: Any, state: Any) -> None:
        """Make the loader's next iterator continue from a result of ``get_state``."""

    def restart(self, loader: Any, iterator: LoaderIterator, state: Any) -> None:
        """Reinitialize the iterator that the program holds: at ``state``, or at the start if that is None."""
        if state is not None:
            self.set_state(loader, state)
        type(iterator).__init__(iterator, loader)

    def restart_stream(self, loader: Any, iterator: LoaderIterator, state: Any) -> None:
        """Like ``restart``, for an iterable dataset without workers. It is called just before the next fetch."""
        self.restart(loader, iterator, state)

    def on_first_index(self, iterator: LoaderIterator) -> None:
        """Hook that runs after a ``restart`` at a state, while the RNGs are as they were for the pass's first index."""

    def set_sampler_count(self, iterator: LoaderIterator, count: int) -> None:
        """Tell an iterator that was moved without its state how many index batches its sampler has produced."""


class IteratorKind(LoaderKind, ABC):
    """An iterator that tracks its own position and is independent of torch's DataLoader.

    Snapshots store its state instead of its attributes. The restarted program must create the iterator itself.
    """

    @abstractmethod
    def matches(self, cls: type) -> bool:
        """Return whether the instances of a class are of this kind."""

    @abstractmethod
    def get_state(self, iterator: Any) -> object:
        """Return the position after the last item that the iterator returned."""

    @abstractmethod
    def set_state(self, iterator: Any, state: Any) -> None:
        """Move the iterator to a result of ``get_state``. A restore may call this several times."""
