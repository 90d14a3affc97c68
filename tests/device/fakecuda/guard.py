"""Streams and events for torch's C++ code: the functions of CUDA's device guard.

With them autograd runs each backward on the stream of its forward, futures carry events, and ``torch.Stream`` and
``torch.Event`` work. C++ names a stream by its id, and a recorded event by a number.

No exception can pass from here into C++. So after a sticky error these functions do nothing; the next kernel raises it.
Likewise, the next kernel of the same thread raises the error of a call that a stream capture forbids.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from ctypes import CFUNCTYPE, c_bool, c_double, c_int8, c_int64, c_void_p
from functools import cache
from typing import Any
from weakref import WeakValueDictionary

import torch

from . import context, streams, tables
from .allocator import allocator
from .streams import Event, Mark, Stream

POOL = 8
"""The number of streams on which the callbacks of futures run in turn."""
_WITH_TIMING = 1

_turns, _numbers = itertools.count(), itertools.count(1)
_marks: WeakValueDictionary[int, Mark] = WeakValueDictionary()
"""The queue of a stream keeps a mark until it is reached. So a number that is missing here is complete."""
_timed: list[Mark] = []


@cache
def _pooled(number: int) -> Stream:
    return Stream()


def _stream_at(address: int) -> Stream:
    """Return the stream of a ``const c10::Stream&``, which is a device and an id."""
    return streams.by_id[(c_int64 * 2).from_address(address)[1]]


def _event(number: int | None) -> Event:
    event = Event(enable_timing=True)
    event.mark = _marks.get(number)
    return event


def _exchange_stream(_device: int, stream_id: int) -> int:
    before = streams.current_stream()
    streams.set_stream(streams.by_id[stream_id])
    return before.stream_id


def _record(event: int, stream: int, _device: int, flag: int) -> None:
    number, mark = next(_numbers), _stream_at(stream).record_event().mark
    _marks[number] = mark
    if flag == _WITH_TIMING:
        _timed.append(mark)
    c_void_p.from_address(event).value = number


def _record_stream(data: int, stream: int) -> None:
    if (block := allocator.blocks.get(c_void_p.from_address(data).value)) is not None:
        block.users.add(_stream_at(stream))


def _method(function: Callable[..., Any], result: Any, *arguments: Any) -> Any:
    def call(_this: int, *values: Any) -> Any:
        try:
            return function(*values)
        except torch.AcceleratorError as error:
            if not context.sticky:
                context.failed(error.error_code)
            return None if result is None else 0

    return CFUNCTYPE(result, c_void_p, *arguments)(call)


def _stream_method(function: Callable[..., int], *arguments: Any) -> int:
    return tables.returning_stream(_method(function, c_int64, *arguments))


def _capture_id(stream: int) -> int:
    capture = _stream_at(stream).capture
    return 0 if capture is None else id(capture)


def _wait_stream(waiter: int, source: int) -> None:
    _stream_at(waiter).wait_stream(_stream_at(source))


def install() -> None:
    if "waitStream" in tables.GUARD_METHODS:
        tables.override_guard(
            getStreamCaptureId=_method(_capture_id, c_int64, c_void_p),
            waitStream=_method(_wait_stream, None, c_void_p, c_void_p),
        )
    tables.override_guard(
        getStream=_stream_method(lambda: streams.current_stream().stream_id),
        getDefaultStream=_stream_method(lambda: streams.default.stream_id),
        getStreamFromGlobalPool=_stream_method(lambda: _pooled(next(_turns) % POOL).stream_id),
        getNewStream=_stream_method(lambda: Stream().stream_id),
        exchangeStream=_stream_method(_exchange_stream, c_int64, c_int64),
        record=_method(_record, None, c_void_p, c_void_p, c_int8, c_int8),
        block=_method(lambda event, stream: _event(event).wait(_stream_at(stream)), None, c_void_p, c_void_p),
        queryEvent=_method(lambda event: _event(event).query(), c_bool, c_void_p),
        queryStream=_method(lambda stream: _stream_at(stream).query(), c_bool, c_void_p),
        isStreamCapturing=_method(lambda stream: _stream_at(stream).is_capturing(), c_bool, c_void_p),
        synchronizeStream=_method(lambda stream: _stream_at(stream).wait_on_host(), None, c_void_p),
        synchronizeEvent=_method(lambda event: _event(event).synchronize(), None, c_void_p),
        synchronizeDevice=_method(streams.synchronize, None),
        recordDataPtrOnStream=_method(_record_stream, None, c_void_p, c_void_p),
        elapsedTime=_method(lambda one, two: _event(one).elapsed_time(_event(two)), c_double, c_void_p, c_void_p),
    )
