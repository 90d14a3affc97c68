"""Reads and sets the state of ``itertools`` iterators, which no longer support ``__reduce__`` since Python 3.14.

The state has the format that ``__reduce__`` and ``__setstate__`` used before, so snapshots do not depend on the Python
version. The fields are read from the C structs defined in CPython's ``itertoolsmodule.c``. A probe verifies each layout
before any pointer is dereferenced. The remaining ``itertools`` classes are treated as opaque.
"""

import ast
import ctypes
import functools
import gc
import itertools
import sys
from typing import Any

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.variables import frames

_WORD_BYTES = ctypes.sizeof(ctypes.c_void_p)
_HAS_REDUCE = sys.version_info < (3, 14)
_FIELDS: dict[type, tuple[str, ...]] = {
    itertools.cycle: ("source", "saved", "index"),
    itertools.islice: ("source", "next", "stop", "step", "taken"),
    itertools.chain: ("source", "active"),
    itertools.repeat: ("item", "left"),
    itertools.starmap: ("function", "source"),
    itertools.filterfalse: ("function", "source"),
}


def reduce(iterator: Any) -> tuple[Any, ...]:
    """Return an iterator's factory, arguments and optional state, like ``__reduce__``.

    Raises:
        TypeError: If the iterator's state cannot be read.
    """
    cls = type(iterator)
    if cls.__name__ == "_tee":
        raise TypeError("the buffer that the branches of a tee share cannot be read")
    if _HAS_REDUCE or cls.__module__ != "itertools":
        return tuple(iterator.__reduce__())
    if cls is itertools.count:
        return cls, _arguments_of_count(iterator)
    if cls not in _FIELDS or not _has_known_layout():
        raise TypeError(f"the position of {cls.__name__} cannot be read")
    if cls is itertools.repeat:
        remaining = _int_field(iterator, "left").value
        item = _object_field(iterator, "item")
        if remaining < 0:  # an unlimited repeat
            return cls, (item,)
        return cls, (item, remaining)

    source = _object_field(iterator, "source")
    if cls is itertools.cycle:
        return _reduce_cycle(iterator, source)
    if source is MISSING:  # the iterator is exhausted
        if cls is itertools.chain:
            return cls, ()
        return cls, (iter([]), 0), 0
    if cls is itertools.chain:
        active = _object_field(iterator, "active")
        if active is MISSING:
            return cls, (), (source,)
        return cls, (), (source, active)
    if cls is itertools.islice:
        start = _int_field(iterator, "next").value
        raw_stop = _int_field(iterator, "stop").value
        stop = None if raw_stop == -1 else raw_stop
        step = _int_field(iterator, "step").value
        return cls, (source, start, stop, step), _int_field(iterator, "taken").value
    return cls, (_object_field(iterator, "function"), source)


def set_state(iterator: Any, state: Any) -> None:
    """Apply a state from ``reduce`` to a newly created iterator.

    Raises:
        TypeError: If the state is invalid for the iterator, or cannot be set in this interpreter.
    """
    cls = type(iterator)
    if hasattr(cls, "__setstate__"):
        iterator.__setstate__(state)
    elif not _has_known_layout():
        raise TypeError(f"the position of {cls.__name__} cannot be set")
    elif cls is itertools.islice:
        _int_field(iterator, "taken").value = state
    elif cls is itertools.chain and all(hasattr(type(source), "__next__") for source in state):
        for name, value in zip(_FIELDS[cls], state, strict=False):
            frames.write_pointer(_field_address(iterator, name), value)
    elif cls is itertools.cycle and type(state[0]) is list:
        _set_cycle(iterator, *state)
    else:
        raise TypeError(f"invalid saved state for an iterator of type {cls.__name__}")


def _reduce_cycle(cycle: object, source: object) -> tuple[Any, ...]:
    saved = _object_field(cycle, "saved")
    if source is not MISSING:
        return itertools.cycle, (source,), (saved, False)
    rest = iter(saved)
    rest.__setstate__(_int_field(cycle, "index").value)
    return itertools.cycle, (rest,), (saved, True)


def _set_cycle(cycle: object, saved: list[object], is_complete: bool) -> None:
    frames.write_pointer(_field_address(cycle, "saved"), saved)
    if is_complete:
        remaining = _object_field(cycle, "source").__length_hint__()
        frames.write_pointer(_field_address(cycle, "source"), MISSING)
        _int_field(cycle, "index").value = (len(saved) - remaining) % max(1, len(saved))


def _arguments_of_count(count: object) -> tuple[object, ...]:
    try:
        arguments = repr(count).removeprefix("count(").removesuffix(")")
        return tuple(ast.literal_eval(f"[{arguments}]"))
    except (SyntaxError, ValueError) as error:
        raise TypeError("the position of an itertools.count can only be read if it counts built-in numbers") from error


def _field_address(iterator: object, name: str) -> int:
    return id(iterator) + object.__basicsize__ + _FIELDS[type(iterator)].index(name) * _WORD_BYTES


def _int_field(iterator: object, name: str) -> ctypes.c_ssize_t:
    return ctypes.c_ssize_t.from_address(_field_address(iterator, name))


def _object_field(iterator: object, name: str) -> Any:
    return frames.read_pointer(_field_address(iterator, name))


@functools.cache
def _has_known_layout() -> bool:
    """Return whether sample iterators have the struct layouts in ``_FIELDS``."""
    if not frames.has_known_layout():
        return False
    source = iter(range(100))
    sources = iter([source])
    cycle = itertools.cycle("abcde")
    sliced = itertools.islice(source, 3, 50, 4)
    chain = itertools.chain.from_iterable(sources)
    for _ in range(7):
        next(cycle)
    next(sliced)
    next(chain)

    saved = next(referent for referent in gc.get_referents(cycle) if type(referent) is list)
    expected: dict[object, list[int]] = {
        cycle: [0, id(saved), 2],
        sliced: [id(source), 7, 50, 4, 4],
        chain: [id(sources), id(source)],
        itertools.repeat(source, 9): [id(source), 9],
        itertools.starmap(max, sources): [id(max), id(sources)],
        itertools.filterfalse(abs, source): [id(abs), id(source)],
    }
    for probe, expected_words in expected.items():
        words = [_int_field(probe, name).value for name in _FIELDS[type(probe)]]
        if words != expected_words:
            return False
    return True
