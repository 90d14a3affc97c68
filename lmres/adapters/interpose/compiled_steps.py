"""See an optimizer step that is inside a graph of ``torch.compile``, without adding a graph break.

The optimizers of torch break the graph in ``step``, so our wrappers run as usual. Other optimizers may be traced whole,
together with our wrappers, which then do not run. But Dynamo repeats the side effects of traced code after each run of
the graph. So a traced wrapper assigns a global of this module. Dynamo repeats that as an assignment to an attribute of
the module, and that attribute is a property which calls the listeners.
"""

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from lmres.adapters.interpose.patches import skip_compilation

listeners: list[Callable[[Any], None]] = []
"""Each gets the optimizer, right after the graph with its step has run. The one that was added last is called first."""
trace_callbacks: list[Callable[[], None]] = []
"""Each is called when Dynamo has traced a whole step, and so before the first run of that graph."""
_optimizer: object = None


def record_traced_step(optimizer: object) -> None:
    """Call this from a wrapper of ``step`` while Dynamo traces it. The last optimizer of a graph counts."""
    global _optimizer
    _optimizer = optimizer
    _run_trace_callbacks()


def _run_trace_callbacks() -> None:
    for prepare in trace_callbacks:
        prepare()


def _notify_listeners(module: ModuleType, optimizer: object) -> None:
    for listener in reversed(listeners):
        listener(optimizer)


class _NotifyingModule(ModuleType):
    _optimizer = property(lambda module: None, _notify_listeners)


# This is what ``torch.compiler.assume_constant_result`` sets, without its import. Dynamo calls such a function.
_run_trace_callbacks._dynamo_marked_constant = True  # type: ignore[attr-defined]
skip_compilation(_notify_listeners.__code__, recursive=True)
sys.modules[__name__].__class__ = _NotifyingModule
