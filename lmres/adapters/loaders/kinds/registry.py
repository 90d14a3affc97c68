"""The registry of data loader kinds. Importing it registers the built-in kinds, in spawned DataLoader workers too."""

import pkgutil
from typing import TypeVar

from lmres.adapters.loaders.kinds.base import (
    DataLoaderKind,
    IteratorKind,
    LoaderKind,
    SeekableStreamKind,
    StreamKind,
)
from lmres.adapters.variables import opaque, values

BUILT_IN = (
    "lmres.adapters.loaders.kinds.grain:GrainKind",
    "lmres.adapters.loaders.kinds.hugging_face:HuggingFaceKind",
    "lmres.adapters.loaders.kinds.mosaic:MosaicKind",
    "lmres.adapters.loaders.kinds.torchdata:TorchDataKind",
)
"""If several kinds with the same base class match an object, the first one is used."""

_Kind = TypeVar("_Kind", StreamKind, SeekableStreamKind, DataLoaderKind)
_all_kinds: list[LoaderKind] = []
_stream_kinds: list[StreamKind] = []
_seekable_kinds: list[SeekableStreamKind] = []
_loader_kinds: list[DataLoaderKind] = []


def register(kind: LoaderKind) -> None:
    """Add a kind. Call this before any object of its library is captured."""
    _all_kinds.append(kind)
    opaque.exclude_modules(kind.excluded_modules)

    if isinstance(kind, StreamKind):
        _stream_kinds.append(kind)
    elif isinstance(kind, SeekableStreamKind):
        _seekable_kinds.append(kind)
    elif isinstance(kind, DataLoaderKind):
        _loader_kinds.append(kind)
    elif isinstance(kind, IteratorKind):
        values.state_accessors.append(kind)


def find_stream_kind(dataset: object) -> StreamKind | None:
    """Return the kind of a dataset that tracks its own position, or None."""
    return _first_match(_stream_kinds, dataset)


def find_seekable_kind(dataset: object) -> SeekableStreamKind | None:
    """Return the kind of a dataset that can start at a given sample, or None."""
    return _first_match(_seekable_kinds, dataset)


def find_loader_kind(loader: object) -> DataLoaderKind | None:
    """Return the kind of a DataLoader that tracks its own position, or None."""
    return _first_match(_loader_kinds, loader)


def omits_shuffle_buffer(dataset: object) -> bool:
    """Return whether any kind reports that the dataset's state leaves out a shuffle buffer."""
    return any(kind.omits_shuffle_buffer(dataset) for kind in _all_kinds)


def _first_match(kinds: list[_Kind], candidate: object) -> _Kind | None:
    for kind in kinds:
        if kind.matches(candidate):
            return kind
    return None


for _class_path in BUILT_IN:
    register(pkgutil.resolve_name(_class_path)())
