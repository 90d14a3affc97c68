"""Handle optimizer steps that a program has recorded in a CUDA graph.

Each replay of the graph repeats the recorded step, but not its Python code. So calls that must follow a step are stored
with the graph and made after each replay.

While a graph is being recorded our code must not use the device, because CUDA would abort the recording. The calls in
``before`` are made before a recording starts, those in ``after`` when it is over.
"""

from collections.abc import Callable
from types import ModuleType

from lmres.adapters.interpose import patches, table

before: list[Callable[[], object]] = []
after: list[Callable[[], object]] = []
_recording: list[Callable[[], object]] | None = None
_KEPT = "_lmres_steps"


def is_recording() -> bool:
    """Return whether the program is recording a graph."""
    return _recording is not None


def with_replays(call: Callable[[], object]) -> bool:
    """If a graph is being recorded, repeat ``call`` after each of its replays and return True."""
    if _recording is None:
        return False
    _recording.append(call)
    return True


def _ended() -> None:
    for callback in after:
        callback()


def install(module: ModuleType) -> None:
    """Wrap the graph class of ``module``, which is ``torch.cuda.graphs``."""
    graph_class = module.CUDAGraph
    original_begin = graph_class.capture_begin
    original_end = graph_class.capture_end
    original_replay = graph_class.replay

    @patches.replacing(table.GRAPHS, graph_class, "capture_begin")
    def capture_begin(self: object, *args: object, **kwargs: object) -> object:
        global _recording
        for callback in before:
            callback()
        try:
            result = original_begin(self, *args, **kwargs)
        except BaseException:
            _ended()
            raise
        _recording = []
        setattr(self, _KEPT, _recording)
        return result

    @patches.replacing(table.GRAPHS, graph_class, "capture_end")
    def capture_end(self: object, *args: object, **kwargs: object) -> object:
        global _recording
        _recording = None
        try:
            return original_end(self, *args, **kwargs)
        finally:
            _ended()

    @patches.replacing(table.GRAPHS, graph_class, "replay")
    def replay_with_callbacks(self: object, *args: object, **kwargs: object) -> object:
        result = original_replay(self, *args, **kwargs)
        for callback in getattr(self, _KEPT, ()):
            callback()
        return result
