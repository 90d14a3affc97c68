"""Support for optimizer steps that are recorded in a CUDA graph.

Replaying a graph repeats the recorded step without running its Python code. Callbacks that must follow a step are
therefore stored with the graph and called after each replay.

lmres must not use the device while a graph is being recorded, because CUDA would abort the recording. The callbacks in
``before_recording`` and ``after_recording`` are called around each recording.
"""

from collections.abc import Callable
from types import ModuleType

from lmres.adapters.interpose import patches, table

before_recording: list[Callable[[], object]] = []
after_recording: list[Callable[[], object]] = []
_replay_callbacks: list[Callable[[], object]] | None = None
_CALLBACKS_ATTRIBUTE = "_lmres_steps"


def is_recording() -> bool:
    """Return whether the program is recording a graph."""
    return _replay_callbacks is not None


def defer_to_replays(callback: Callable[[], object]) -> bool:
    """Schedule a callback after each replay of the graph being recorded. Return False if none is being recorded."""
    if _replay_callbacks is None:
        return False
    _replay_callbacks.append(callback)
    return True


def _on_recording_end() -> None:
    for callback in after_recording:
        callback()


def install(module: ModuleType) -> None:
    """Patch ``CUDAGraph`` in the module ``torch.cuda.graphs`` to track recordings and replays."""
    graph_class = module.CUDAGraph
    original_begin = graph_class.capture_begin
    original_end = graph_class.capture_end
    original_replay = graph_class.replay

    @patches.replacing(table.CUDA_GRAPHS, graph_class, "capture_begin")
    def capture_begin(self: object, *args: object, **kwargs: object) -> object:
        global _replay_callbacks
        for callback in before_recording:
            callback()
        try:
            result = original_begin(self, *args, **kwargs)
        except BaseException:
            _on_recording_end()
            raise
        _replay_callbacks = []
        setattr(self, _CALLBACKS_ATTRIBUTE, _replay_callbacks)
        return result

    @patches.replacing(table.CUDA_GRAPHS, graph_class, "capture_end")
    def capture_end(self: object, *args: object, **kwargs: object) -> object:
        global _replay_callbacks
        _replay_callbacks = None
        try:
            return original_end(self, *args, **kwargs)
        finally:
            _on_recording_end()

    @patches.replacing(table.CUDA_GRAPHS, graph_class, "replay")
    def replay_with_callbacks(self: object, *args: object, **kwargs: object) -> object:
        result = original_replay(self, *args, **kwargs)
        for callback in getattr(self, _CALLBACKS_ATTRIBUTE, ()):
            callback()
        return result
