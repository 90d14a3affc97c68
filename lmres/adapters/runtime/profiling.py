"""Labels the work of lmres in ``torch.profiler`` traces."""

from contextlib import AbstractContextManager, nullcontext

from torch.autograd import profiler

_NULL_CONTEXT = nullcontext()


def profiled(name: str) -> AbstractContextManager[object]:
    """Return a context manager that records a named range. Without an active profiler, this only checks a flag."""
    if not profiler._is_profiler_enabled:
        return _NULL_CONTEXT
    block: AbstractContextManager[object] = profiler.record_function(name)
    return block
