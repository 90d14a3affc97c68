"""Track the recordings and replays of CUDA graphs.

A replay repeats the recorded kernels without running the Python code that launched them. Code that observes the program
therefore attaches callbacks to the current ``Recording``, and these are called around each replay.

lmres must not use the device while a graph is being recorded, because CUDA would abort the recording. The callbacks in
``before_recording`` and ``after_recording`` are called around each recording.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

from lmres.adapters.interpose import patches, table

Callback = Callable[[], object]
_RECORDING_ATTRIBUTE = "_lmres_recording"


@dataclass(eq=False, kw_only=True)
class Recording:
    """What lmres knows about one recorded graph. It lives as long as the graph.

    Attributes:
        step: The number of steps that were complete when the graph was recorded.
        gradients: The gradients that a replay overwrites without reading them, by the id of their parameter.
        is_skipped: Returns whether the coming replay must be omitted, because it updates the model in a skipped step.
        launch: Called with the function that launches a replay, which it must call once.
    """

    before_replay: list[Callback] = field(default_factory=list)
    after_replay: list[Callback] = field(default_factory=list)
    step: int = 0
    gradients: dict[int, weakref.ref[Any]] = field(default_factory=dict)
    is_skipped: Callable[[], bool] = lambda: False
    launch: Callable[[Callback], object] = lambda replay: replay()


before_recording: list[Callback] = []
after_recording: list[Callable[[Recording | None], object]] = []
"""Called with the finished recording, or with None if it could not begin."""
recordings: weakref.WeakSet[Recording] = weakref.WeakSet()
"""The recordings of all graphs that the program still holds."""
recording: Recording | None = None
"""The recording that is in progress."""
replaying: Recording | None = None
"""The graph whose ``before_replay`` callbacks are running."""
_after_launch: list[Callback] = []
_graph_class: type | None = None


def is_recording() -> bool:
    """Return whether the program is recording a graph."""
    return recording is not None


def recording_of(graph: object) -> Recording | None:
    """Return the recording of a graph, or None for any other object. This runs no code of the object."""
    if _graph_class is None or not issubclass(type(graph), _graph_class):
        return None
    found: Recording | None = vars(graph).get(_RECORDING_ATTRIBUTE)
    return found


def defer_to_replays(callback: Callback) -> bool:
    """Schedule a callback after each replay of the graph being recorded. Return False if none is being recorded."""
    if recording is None:
        return False
    recording.after_replay.append(callback)
    return True


def when_launched(callback: Callback) -> None:
    """Call ``callback`` now, or after the launch of the coming replay, which may compute what the callback reads."""
    if replaying is None:
        callback()
    else:
        _after_launch.append(callback)


def _run(callbacks: list[Callback]) -> None:
    for callback in callbacks:
        callback()


def _end_recording() -> None:
    global recording
    finished, recording = recording, None
    for callback in after_recording:
        callback(finished)


def install(module: ModuleType) -> None:
    """Patch ``CUDAGraph`` in the module ``torch.cuda.graphs`` to track recordings and replays."""
    global _graph_class
    graph_class = module.CUDAGraph
    _graph_class = graph_class
    original_begin = graph_class.capture_begin
    original_end = graph_class.capture_end
    original_replay = graph_class.replay

    @patches.replacing(table.CUDA_GRAPHS, graph_class, "capture_begin")
    def capture_begin(self: object, *args: object, **kwargs: object) -> object:
        global recording
        _run(before_recording)
        try:
            result = original_begin(self, *args, **kwargs)
        except BaseException:
            _end_recording()
            raise
        recording = Recording()
        recordings.add(recording)
        setattr(self, _RECORDING_ATTRIBUTE, recording)
        return result

    @patches.replacing(table.CUDA_GRAPHS, graph_class, "capture_end")
    def capture_end(self: object, *args: object, **kwargs: object) -> object:
        try:
            return original_end(self, *args, **kwargs)
        finally:
            _end_recording()

    @patches.replacing(table.CUDA_GRAPHS, graph_class, "replay")
    def replay(self: object, *args: object, **kwargs: object) -> object:
        global replaying
        recorded: Recording | None = getattr(self, _RECORDING_ATTRIBUTE, None)
        if recorded is None or recording is not None:
            return original_replay(self, *args, **kwargs)

        replaying = recorded
        try:
            _run(recorded.before_replay)
        finally:
            replaying = None
        result = None if recorded.is_skipped() else recorded.launch(lambda: original_replay(self, *args, **kwargs))
        while _after_launch:
            _after_launch.pop(0)()
        _run(recorded.after_replay)
        return result
