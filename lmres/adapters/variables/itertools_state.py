"""Read and set the positions of ``itertools`` objects. Since Python 3.14 they have no ``__reduce__`` that tells them.

The results have the shapes that ``__reduce__`` and ``__setstate__`` had before, so a snapshot does not depend on the
version of Python. The fields are read from the C structs in CPython's ``itertoolsmodule.c``. A probe confirms each
layout before any pointer is followed. The other classes of the module count as iterators with a hidden state.
"""

import ast
import ctypes
import functools
import gc
import itertools
import sys
from typing import Any

from lmres.adapters.variables import frames
from lmres.adapters.variables.frames import MISSING

_WORD = ctypes.sizeof(ctypes.c_void_p)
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
    """Return the class, the arguments and perhaps the state of an iterator. Raises TypeError if they are hidden."""
    kind = type(iterator)
    if _HAS_REDUCE or kind.__module__ != "itertools":
        return tuple(iterator.__reduce__())
    if kind is itertools.count:
        return kind, _arguments_of_count(iterator)
    if kind not in _FIELDS or not _has_known_layout():
        raise TypeError(f"the position of {kind.__name__} cannot be read")
    if kind is itertools.repeat:
        left = _number(iterator, "left").value
        return kind, (_object(iterator, "item"), *([left] if left >= 0 else []))
    source = _object(iterator, "source")
    if kind is itertools.cycle:
        return _reduce_cycle(iterator, source)
    if source is MISSING:  # it is used up
        if kind is itertools.chain:
            return (kind, ())
        return (kind, (iter([]), 0), 0)
    if kind is itertools.chain:
        active = _object(iterator, "active")
        return kind, (), (source,) if active is MISSING else (source, active)
    if kind is itertools.islice:
        following, stop, step, taken = (_number(iterator, name).value for name in _FIELDS[kind][1:])
        return kind, (source, following, None if stop == -1 else stop, step), taken
    return kind, (_object(iterator, "function"), source)


def set_state(iterator: Any, state: Any) -> None:
    """Give a new iterator the state from ``reduce``. Raises TypeError if the state does not fit."""
    kind = type(iterator)
    if hasattr(kind, "__setstate__"):
        iterator.__setstate__(state)
    elif not _has_known_layout():
        raise TypeError(f"the position of {kind.__name__} cannot be set")
    elif kind is itertools.islice:
        _number(iterator, "taken").value = state
    elif kind is itertools.chain and all(hasattr(type(each), "__next__") for each in state):
        for name, value in zip(_FIELDS[kind], state, strict=False):
            frames.write_pointer(_address(iterator, name), value)
    elif kind is itertools.cycle and type(state[0]) is list:
        _set_cycle(iterator, *state)
    else:
        raise TypeError(f"{kind.__name__} takes no such state")


def _reduce_cycle(cycle: object, source: object) -> tuple[Any, ...]:
    saved = _object(cycle, "saved")
    if source is not MISSING:
        return itertools.cycle, (source,), (saved, False)
    rest = iter(saved)
    rest.__setstate__(_number(cycle, "index").value)
    return itertools.cycle, (rest,), (saved, True)


def _set_cycle(cycle: object, saved: list[object], is_complete: bool) -> None:
    frames.write_pointer(_address(cycle, "saved"), saved)
    if is_complete:
        left = _object(cycle, "source").__length_hint__()
        frames.write_pointer(_address(cycle, "source"), MISSING)
        _number(cycle, "index").value = (len(saved) - left) % max(1, len(saved))


def _arguments_of_count(count: object) -> tuple[object, ...]:
    try:
        return tuple(ast.literal_eval(f"[{repr(count).removeprefix('count(')[:-1]}]"))
    except (SyntaxError, ValueError) as error:
        raise TypeError("only a count of plain numbers can be read") from error


def _address(iterator: object, name: str) -> int:
    return id(iterator) + object.__basicsize__ + _FIELDS[type(iterator)].index(name) * _WORD


def _number(iterator: object, name: str) -> ctypes.c_ssize_t:
    return ctypes.c_ssize_t.from_address(_address(iterator, name))


def _object(iterator: object, name: str) -> Any:
    return frames.read_pointer(_address(iterator, name))


@functools.cache
def _has_known_layout() -> bool:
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
    saved = next(each for each in gc.get_referents(cycle) if type(each) is list)
    expected: dict[object, list[int]] = {
        cycle: [0, id(saved), 2],
        sliced: [id(source), 7, 50, 4, 4],
        chain: [id(sources), id(source)],
        itertools.repeat(source, 9): [id(source), 9],
        itertools.starmap(max, sources): [id(max), id(sources)],
        itertools.filterfalse(abs, source): [id(abs), id(source)],
    }
    return all(
        [_number(probe, name).value for name in _FIELDS[type(probe)]] == words for probe, words in expected.items()
    )
