"""Find *late objects*: objects that the training loop creates and that cannot be rebuilt from a snapshot alone.

A restore imports no modules and runs no constructors of the program. It therefore cannot build instances of local
classes, instances of classes from modules that the loop imported, objects with finalizers, or some nested functions. A
resume recreates such an object by rerunning the iteration that created it (see ``structure``), and then restores its
captured values.
"""

import sys
from collections.abc import Collection

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.variables import names, views
from lmres.adapters.variables.nodes import GraphNode, Kind, PickledNodeData
from lmres.adapters.variables.walk import WalkResult

_LOG_WRITER_LABELS = ("csv:DictWriter", "csv:writer", ":SummaryWriter")
"""Log writers, whose state is not captured. Without its writer, a program would stop logging or repeat its header."""


class LateObjectFinder:
    """Finds the late objects in an object graph. Create it at the end of setup."""

    def __init__(self) -> None:
        self._setup_modules = frozenset(sys.modules)
        self._needs_rerun_by_label: dict[str, bool] = {}

    def find_labels(self, walk_result: WalkResult) -> set[str]:
        """Return the qualified class or function names of the late objects in ``walk_result``."""
        labels = set()
        for node, value in zip(walk_result.graph, walk_result.objects, strict=True):
            if node.first is not None:
                continue
            if node.label.endswith(_LOG_WRITER_LABELS):
                labels.add(node.label)
            if node.kind is Kind.PICKLED and not self._setup_modules.issuperset(PickledNodeData(*node.data).modules):
                labels.add(node.label)
            if node.kind not in (Kind.OBJECT, Kind.TUPLE):
                continue
            if node.label not in self._needs_rerun_by_label:
                self._needs_rerun_by_label[node.label] = self._needs_rerun(node, value)
            if self._needs_rerun_by_label[node.label]:
                labels.add(node.label)
        return labels

    def _needs_rerun(self, node: GraphNode, value: object) -> bool:
        module, _, name = node.label.partition(":")
        if not name or not names.is_walked(module):
            return False
        if module not in self._setup_modules:
            return True
        if node.data == views.NAMED:
            return views.CODE not in node.names and names.find_callable(node.label) is MISSING
        return names.find(node.label) is not type(value) or hasattr(type(value), "__del__")


def can_be_built(node: GraphNode, libraries: Collection[str]) -> bool:
    """Return whether this process can build a captured object without rerunning an iteration.

    Args:
        node: The captured object.
        libraries: The packages whose functions a snapshot may refer to; see ``names.find_callable``.
    """
    if node.kind is Kind.PICKLED:
        return all(module in sys.modules for module in PickledNodeData(*node.data).modules)
    if node.data == views.NAMED:
        return names.find_callable(node.label, libraries) is not MISSING
    cls = names.find_class(node.label)
    return node.kind in (Kind.OBJECT, Kind.TUPLE) and cls is not MISSING and not hasattr(cls, "__del__")
