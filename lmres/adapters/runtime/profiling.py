"""Show our work under its own name in ``torch.profiler``."""

from contextlib import AbstractContextManager, nullcontext

from torch.autograd import profiler

_NULL_CONTEXT = nullcontext()


def profiled(name: str) -> AbstractContextManager[object]:
    """Return a block with this name. Without a profiler it costs one test."""
    if not profiler._is_profiler_enabled:
        return _NULL_CONTEXT
    block: AbstractContextManager[object] = profiler.record_function(name)
    return block
