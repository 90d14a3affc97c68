"""Detect optimizer steps inside a ``torch.compile`` graph, without adding a graph break.

The built-in optimizers break the graph in ``step``, so the lmres wrappers run as usual. Dynamo may trace other
optimizers completely, including the wrappers, which then never run. However, Dynamo replays the side effects of traced
code after each execution of the graph. A traced wrapper therefore assigns a global of this module. Dynamo replays the
assignment by setting a module attribute, and that attribute is a property which calls the listeners.

The property must belong to the module, whose class is therefore replaced. On any other object, Dynamo traces into a
property's setter or ``__setattr__``, and so into the listeners, instead of replaying the assignment.
"""

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from lmres.adapters.interpose.patches import skip_compilation

listeners: list[Callable[[Any], None]] = []
"""Called with the optimizer right after a graph with its step has run, in reverse order of registration."""
trace_callbacks: list[Callable[[], None]] = []
"""Called when Dynamo has traced a complete step, before the first execution of the resulting graph."""
_optimizer: object = None


def record_traced_step(optimizer: object) -> None:
    """Make the graph that is being traced notify the listeners after each execution.

    Call this from a wrapper of ``step`` while Dynamo traces it. If a graph steps several optimizers, only the last
    optimizer is reported.
    """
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


# Equivalent to ``torch.compiler.assume_constant_result``, but needs no import. Dynamo calls a marked function instead
# of tracing it.
_run_trace_callbacks._dynamo_marked_constant = True  # type: ignore[attr-defined]
skip_compilation(_notify_listeners.__code__, recursive=True)
sys.modules[__name__].__class__ = _NotifyingModule
