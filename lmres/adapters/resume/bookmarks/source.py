"""Note and load the state of a dataset, in the process that reads it: a loader worker, or the program's own.

A note has the dataset's ``state_dict``, the random generators of the process and those that the dataset holds, and the
dataset's plain values that change. It is JSON, because a state may come from a file.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from typing import Any

import msgspec
import torch

from lmres.adapters.capture import rng, values
from lmres.adapters.capture.tensors import DTYPES, as_bytes
from lmres.adapters.resume import generators
from lmres.adapters.resume.variables import frames

_PLAIN = (type(None), bool, int, float)
_DEPTH = 4


class Doubt(Exception):
    """A loader is not where it was before the restart, or that cannot be shown."""


class Source:
    """The dataset of one loader in this process."""

    def __init__(self) -> None:
        self._first: dict[str, Any] | None = None
        self._changing: set[str] = set()
        self._loaded: list[tuple[Any, str, Any, Any]] = []
        """What a load has set: the owner, the name, the value before, and the loaded one."""

    def note(self, fetcher: Any, *, with_state: bool = True) -> bytes:
        """Return a note. Without ``with_state`` it lacks the ``state_dict``, which the loader keeps. Raises
        Doubt if the dataset has no usable state."""
        if problem := _problem(fetcher):
            raise Doubt(problem)
        held = _held(fetcher)
        first = self._first = held.values if self._first is None else self._first
        self._changing |= {path for path, value in held.values.items() if path not in first or first[path] != value}
        note = {
            "states": _states(fetcher) if with_state else [None, None],
            "ended": getattr(fetcher, "ended", False),
            "plain": {path: _plain(owner) for path, owner in _owners(fetcher.dataset)},
            "generators": {path: _state_of(generator) for path, generator in held.generators.items()},
            "changing": sorted(self._changing),
            "trace": self._trace(held, self._changing),
        }
        return msgspec.msgpack.encode((rng.pack(rng.get_rng()), dumps(note)))

    def load(self, fetcher: Any, packed: bytes) -> None:
        """Set the dataset and the generators as they were at the note."""
        process, note = _opened(packed)
        of_dataset, of_iterator = note["states"]
        dataset, is_stream = fetcher.dataset, hasattr(fetcher, "dataset_iter")
        if is_stream:
            for name, value in note["plain"]["dataset"].items():  # counters that its state lacks
                if f"dataset.{name}" in note["changing"] and type(value) is type(getattr(dataset, name, None)) is int:
                    setattr(dataset, name, value)
        if of_dataset is not None:
            with self.loading(dataset, packed):
                dataset.load_state_dict(of_dataset)
            if is_stream:
                fetcher.dataset_iter, fetcher.ended = iter(dataset), note["ended"]
        if of_iterator is not None:
            fetcher.dataset_iter.load_state_dict(of_iterator)
            fetcher.ended = note["ended"]
        held = _held(fetcher)
        for path in note["generators"].keys() & held.generators.keys():
            _set_state(held.generators[path], note["generators"][path])
        rng.set_rng(rng.unpack(process))
        self._first, self._changing = None, set(note["changing"])

    def rewind(self, fetcher: Any, packed: bytes) -> None:
        """Load a note that this process has taken, with all the numbers of the dataset."""
        numbers = _opened(packed)[1]["plain"]["dataset"]
        getattr(fetcher.dataset, "__dict__", {}).update({n: v for n, v in numbers.items() if type(v) in (int, float)})
        self.load(fetcher, packed)

    @contextlib.contextmanager
    def loading(self, dataset: Any, packed: bytes) -> Iterator[None]:
        """Remember what ``load_state_dict`` sets that had no such value before the restart, for ``fetched``."""
        then = _opened(packed)[1]["plain"]
        before = [(owner, _plain(owner), then.get(path, {})) for path, owner in _owners(dataset)]
        yield
        self._loaded += [
            (owner, name, value, vars(owner)[name])
            for owner, plain, noted in before
            for name, value in plain.items()
            if name in noted and noted[name] == value and vars(owner).get(name, value) is not value
        ]

    def fetched(self) -> None:
        """Take a loaded start back once the pass has begun there. Many datasets, such as those of Hugging Face, would
        begin each later pass there too."""
        for owner, name, before, loaded in self._loaded:
            if vars(owner).get(name) is loaded:
                vars(owner)[name] = before
        self._loaded.clear()

    def check(self, fetcher: Any, packed: bytes) -> None:
        """Raise Doubt unless the generators and the changing values are as they were at the note."""
        note, held = _opened(packed)[1], _held(fetcher)
        now = self._trace(held, set(note["changing"]))
        self._first, self._changing = held.values, set(note["changing"])
        for path, then in note["trace"].items():
            if now.get(path) != then:
                raise Doubt(f"{path} is not as it was before the restart")

    @staticmethod
    def _trace(held: frames.FrameContents, changing: set[str]) -> dict[str, str]:
        digests = generators.digests(generators.states(held.generators))
        trace = {path: digests[path] for path in held.generators}
        if torch.utils.data.get_worker_info() is not None:  # else the program draws from them too
            trace |= {
                f"the generator of {name}": digests[name] for name in ("torch", "python", "numpy") if name in digests
            }
        return trace | {path: repr(value) for path in changing if (value := held.values.get(path)) != os.getpid()}


@contextlib.contextmanager
def kept_generators(fetcher: Any) -> Iterator[None]:
    """Restore the generators that the dataset holds at the end of the ``with`` block."""
    before = [(generator, _state_of(generator)) for generator in _held(fetcher).generators.values()]
    try:
        yield
    finally:
        for generator, state in before:
            _set_state(generator, state)


def _states(fetcher: Any) -> list[Any]:
    """Return the states of the dataset and of its iterator, None for each that has none."""
    dataset, iterator = fetcher.dataset, getattr(fetcher, "dataset_iter", None)
    parts = dataset, (iterator if iterator is not dataset else None)
    return [part.state_dict() if has_state(part) else None for part in parts]  # type: ignore[union-attr]


def has_state(value: Any) -> bool:
    kind = type(value)
    return hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict") and not isinstance(value, torch.nn.Module)


def _problem(fetcher: Any) -> str:
    if not hasattr(fetcher, "dataset_iter"):
        return ""
    if not has_state(fetcher.dataset) and not has_state(fetcher.dataset_iter):
        return "it has no state_dict() and load_state_dict()"
    return "its state_dict() leaves out its shuffle buffer" if _lacks_buffer(fetcher.dataset) else ""


def _lacks_buffer(dataset: Any) -> bool:
    """Return whether this is, or wraps, a dataset of Hugging Face with a shuffle buffer, which its state leaves out."""
    stages = [getattr(owner, "_ex_iterable", None) for _, owner in _owners(dataset)]
    for stage in stages:  # the list grows
        own = getattr(stage, "__dict__", {})
        if "buffer_size" in own:
            return True
        stages += own.get("ex_iterables") or ([own["ex_iterable"]] if "ex_iterable" in own else [])
    return False


def dumps(value: Any) -> bytes:
    """Return plain values and tensors as JSON. Raises CaptureError for other objects."""

    def put(tensor: torch.Tensor, _: object) -> Any:
        if tensor.is_cuda:
            raise Doubt("its state has a tensor on a device")
        return [str(tensor.dtype).removeprefix("torch."), list(tensor.shape), as_bytes(tensor.contiguous()).hex()]

    return json.dumps(values.encode(value, ("its state",), put), separators=(",", ":")).encode()


def loads(text: bytes) -> Any:
    def get(item: Any, _: object) -> torch.Tensor:
        name, shape, digits = item
        if not digits:
            return torch.empty(shape, dtype=DTYPES[name], device="cpu")
        return torch.frombuffer(bytearray.fromhex(digits), dtype=DTYPES[name]).reshape(shape)

    return values.decode(json.loads(text), get)


def _opened(packed: bytes) -> tuple[bytes, dict[str, Any]]:
    process, text = msgspec.msgpack.decode(packed)
    return process, loads(text)


def _held(fetcher: Any) -> frames.FrameContents:
    """Return what the program's own classes and functions hold. The walk does not enter torch's wrappers by itself."""
    roots = {"dataset": fetcher.dataset, "collate_fn": fetcher.collate_fn}
    for path, wrapper in (waiting := [("dataset", fetcher.dataset)]):  # the list grows
        if type(wrapper).__module__.startswith("torch."):
            own = vars(wrapper)
            parts = [own["dataset"]] if "dataset" in own else own.get("datasets", ())
            waiting += [(f"{path}[{i}]", part) for i, part in enumerate(parts)]
    return frames.walk_values(roots | dict(waiting), ())


def _owners(dataset: Any, path: str = "dataset", depth: int = _DEPTH) -> Iterator[tuple[str, Any]]:
    """Yield the dataset, and the objects with a state that it wraps."""
    yield path, dataset
    for name, value in list(getattr(dataset, "__dict__", {}).items()) if depth else ():
        parts = enumerate(value[:64]) if type(value) in (list, tuple) else [("", value)]
        for number, part in parts:
            if has_state(part) and hasattr(part, "__iter__"):
                yield from _owners(part, f"{path}.{name}{number}", depth - 1)


def _plain(owner: Any) -> dict[str, Any]:
    found = getattr(owner, "__dict__", {}).items()
    return {name: value for name, value in found if type(value) in _PLAIN or (type(value) is dict and not value)}


def _state_of(generator: Any) -> str:
    state = as_bytes(generator.get_state()).hex() if isinstance(generator, torch.Generator) else rng.state_of(generator)
    return json.dumps(state)


def _set_state(generator: Any, text: str) -> None:
    if isinstance(generator, torch.Generator):
        generator.set_state(torch.frombuffer(bytearray.fromhex(json.loads(text)), dtype=torch.uint8))
    else:
        rng.set_state_of(generator, json.loads(text))
