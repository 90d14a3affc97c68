"""Restores the containers that ``packed`` has stored, on behalf of ``GraphWriter``."""

from collections.abc import Callable
from typing import Any

from lmres.adapters.capture import packed_format
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.unpacking import Unpacked, split_blocks
from lmres.adapters.variables import views
from lmres.adapters.variables.nodes import Graph, GraphNode, is_node
from lmres.adapters.variables.packed import PoolData, column_of, find_record_class
from lmres.adapters.variables.write_pickled import PartWriter
from lmres.system.collector import gc_paused


class PackedWriter:
    """Fills packed containers with new objects.

    Args:
        graph: The captured graph.
        parts: Restores the leaves, and the packed objects that also have a node.
        read_block: Returns the block with a node index, or ``MISSING``.
    """

    def __init__(self, graph: Graph, parts: PartWriter, read_block: Callable[[int], object]) -> None:
        self._graph = graph
        self._parts = parts
        self._read_block = read_block
        self._rows: list[list[Any]] | None = None
        self._unpacked: Unpacked | None = None
        self._waiting: list[tuple[int, object]] | None = None
        """The containers that were reached while the items of the pool's node were being restored."""

    def forget_objects(self, *, has_run_program: bool) -> None:
        """Forget the objects of the last sweep. Keep its arrays and tensors unless the program has run since."""
        self._unpacked = None
        if has_run_program:
            self._rows = None

    def defer_fill(self, index: int, container: object) -> None:
        """Fill a container later in this sweep. If an item is missing, it stays unchanged and counts as lost."""
        self._parts.defer(index, lambda: self._fill(index, container))

    def _fill(self, index: int, container: object) -> object:
        if self._waiting is not None:
            self._waiting.append((index, container))
            return container

        node = self._graph[index]
        runs = [self._graph[part[0]] for part in (*(node.keys or ()), *node.items)]
        if self._unpacked is None:
            self._unpacked = self._unpack(self._graph[runs[0].items[0][0]])
        columns = [self._unpacked.items(column_of(run)) for run in runs]
        if columns[0] is None or columns[-1] is None:
            return MISSING
        views.set_items(container, columns[0] if node.keys else None, columns[-1])
        return container

    def _unpack(self, pool: GraphNode) -> Unpacked:
        data = PoolData(*pool.data)
        self._waiting = []
        try:
            items = self._parts.restore_parts((part, MISSING) for part in pool.items)
        finally:
            waiting, self._waiting = self._waiting, None
            for index, container in waiting:
                self.defer_fill(index, container)

        leaf_count = len(items) - len(data.replaced)
        pairs = zip(data.replaced, items[leaf_count:], strict=True)
        replacements = {number: value for number, value in pairs if value is not MISSING}
        tables = packed_format.decode_tables(data.tables)
        with gc_paused():
            if self._rows is None:
                self._rows = split_blocks(tables, (self._read_block(part[0]) for part in pool.values if is_node(part)))
            return Unpacked(tables, items[:leaf_count], self._rows, find_record_class, replacements)
