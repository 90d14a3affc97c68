"""The C++ class below ``torch.cuda.CUDAGraph``. torch's own Python classes and functions run on top of it.

A replay is one launch on the current stream. It runs the captured kernels one after another, in the order in which they
were captured. Those kernels hold the memory that their tensors had at that time, and the values of host scalars.
"""

from __future__ import annotations

import itertools
import time
import warnings
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn

import torch

from . import context, generators, seeds, streams, timing
from .allocator import PoolId, allocator
from .counters import stats
from .stream_capture import MODES, Capture

_pool_numbers = itertools.count(1)


@dataclass
class _State:
    """``release_pool`` is set when the capture has succeeded. It also runs when the graph is collected."""

    keep_graph: bool
    registered: list[generators.HostGenerator] = field(default_factory=list)
    capture: Capture | None = None
    release_pool: weakref.finalize | None = None
    is_instantiated: bool = False


_states: weakref.WeakKeyDictionary[Graph, _State] = weakref.WeakKeyDictionary()
"""Not in attributes, because Python code that inspects a real graph finds nothing in it."""


class Graph:
    """Takes the place of ``torch._C._CUDAGraph``."""

    def __new__(cls, *_: Any) -> Graph:
        return super().__new__(cls)

    def __init__(self, keep_graph: bool = False, num_rng_states: int = 0) -> None:
        context.enter()
        _states[self] = _State(keep_graph)

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"cannot pickle {type(self).__name__!r} object")

    def register_generator_state(self, generator: generators.HostGenerator) -> None:
        _states[self].registered.append(generator)

    def capture_begin(self, pool: PoolId | None = None, capture_error_mode: str = "global") -> None:
        state, stream = _states[self], streams.current_stream()
        if capture_error_mode not in MODES:
            raise RuntimeError(
                f"Unknown capture error mode. Expected `global`, `thread_local`, or `relaxed`, got {capture_error_mode}"
            )
        if state.release_pool is not None:
            raise RuntimeError(
                "This CUDAGraph instance already owns a captured graph. To capture a new graph, create a new instance."
            )
        if stream is streams.default:
            raise RuntimeError(
                "CUDA graphs must be captured on a non-default stream. (However, after capture, it's ok to replay them "
                "on the default stream.)"
            )
        context.enter()
        if stream.capture is not None:
            raise context.error(context.ILLEGAL_STATE)
        pool = tuple(pool) if pool and any(pool) else (next(_pool_numbers), 0)
        allocator.retain_pool(pool)
        state.capture = Capture(stream, capture_error_mode, pool)
        for generator in (generators.default, *state.registered):
            generators.register(generator, state.capture)

    def capture_end(self) -> None:
        Graph.capture_end_pre(self)
        _states[self].is_instantiated = not _states[self].keep_graph

    def capture_end_pre(self) -> None:
        """End the capture without instantiating the graph. torch 2.16 calls this in place of ``capture_end``."""
        state = _states[self]
        capture = state.capture
        if capture is not None and streams.current_stream() is not capture.origin:
            raise RuntimeError("Capture must end on the same stream it began on.")
        if capture is None or capture.origin.capture is not capture:
            raise context.error(context.ILLEGAL_STATE)
        try:
            capture.end()
        except torch.AcceleratorError:
            allocator.release_pool(capture.pool)
            state.capture = None
            raise
        state.release_pool = weakref.finalize(self, allocator.release_pool, capture.pool)
        stats["captures"] += 1
        if not capture.kernels:
            warnings.warn(
                "The CUDA Graph is empty. This usually means that the graph was attempted to be captured on wrong "
                "device or stream.",
                stacklevel=2,
            )

    def capture_end_post(self) -> None:
        """Do nothing: there is no template of the graph to destroy."""

    def _get_rng_state_buffers(self) -> list[torch.Tensor]:
        return []

    @property
    def _has_graph_exec(self) -> bool:
        return _states[self].is_instantiated

    def instantiate(self) -> None:
        _finished(self, "capture_end() must have been called before calling instantiate")
        state = _states[self]
        if state.is_instantiated and not state.keep_graph:
            raise RuntimeError("instantiate() is intended to be called by the user only when keep_graph=true")
        state.is_instantiated = True

    def replay(self) -> None:
        capture = _finished(self, "Called CUDAGraph::replay without a preceding successful capture.")
        stream = streams.current_stream()
        if stream.capture is not None:
            stream.capture.refuse(context.CAPTURE_UNSUPPORTED)
        context.enter()
        for prepare in capture.before_replay.values():
            prepare(stream)
        stream.launch(partial(_run, capture.kernels))
        for finish in capture.after_replay.values():
            finish(stream)
        stats["replays"] += 1

    def reset(self) -> None:
        state = _states[self]
        if state.release_pool is not None:
            state.release_pool()
            _states[self] = _State(state.keep_graph)

    def pool(self) -> PoolId:
        return _finished(self, "Called CUDAGraph::pool() without a preceding successful capture.").pool

    def pools(self) -> list[PoolId]:
        return [Graph.pool(self)]


def _finished(graph: Graph, message: str) -> Capture:
    """Return the successful capture of a graph. Raises with this message if it has none."""
    state = _states[graph]
    if state.release_pool is None:
        raise RuntimeError(message)
    return state.capture


def _run(kernels: Sequence[Callable[[], object]]) -> None:
    if seeds.is_set():
        time.sleep(len(kernels) * timing.operation_s())
    for kernel in kernels:
        if context.sticky:
            return
        kernel()


def _replace_methods(base: type) -> None:
    """Turn the real C++ class of a build for CUDA into ``Graph``. Python cannot exchange such a base class."""

    class Unchecked(type(base)):
        __call__ = type.__call__  # pybind11's own insists that the C++ constructor has run

    torch.cuda.CUDAGraph.__class__ = Unchecked
    for name, method in vars(Graph).items():
        if name in ("__init__", "__reduce__") or not name.startswith("__"):
            setattr(base, name, method)


def install() -> None:
    if torch.backends.cuda.is_built():
        _replace_methods(torch._C._CUDAGraph)
    else:
        torch.cuda.CUDAGraph.__bases__ = (Graph,)
    functions: dict[str, Any] = {
        "_CUDAGraph": torch.cuda.CUDAGraph.__base__,
        "_graph_pool_handle": lambda: (0, next(_pool_numbers)),
        "_cuda_isCurrentStreamCapturing": lambda: streams.current_stream().is_capturing(),
    }
    for module in (torch._C, torch.cuda.graphs):
        vars(module).update(functions)
    torch._C._host_emptyCache = lambda: None  # pinned blocks are never returned to the system
