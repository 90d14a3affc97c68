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

from lmres.adapters.interpose.patches import untraced

listeners: list[Callable[[Any], None]] = []
"""Each gets the optimizer, right after the graph with its step has run. The one that was added last is called first."""
preparers: list[Callable[[], None]] = []
"""Each is called when Dynamo has traced a whole step, and so before the first run of that graph."""
_optimizer: object = None


def note(optimizer: object) -> None:
    """Call this from a wrapper of ``step`` while Dynamo traces it. The last optimizer of a graph counts."""
    global _optimizer
    _optimizer = optimizer
    _prepare()


def _prepare() -> None:
    for prepare in preparers:
        prepare()


def _stepped(module: ModuleType, optimizer: object) -> None:
    for listener in reversed(listeners):
        listener(optimizer)


class _Module(ModuleType):
    _optimizer = property(lambda module: None, _stepped)


# This is what ``torch.compiler.assume_constant_result`` sets, without its import. Dynamo calls such a function.
_prepare._dynamo_marked_constant = True  # type: ignore[attr-defined]
untraced(_stepped.__code__, all_below=True)
sys.modules[__name__].__class__ = _Module
