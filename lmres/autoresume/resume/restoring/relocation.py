"""Move a snapshot's paths to the place where this process has found the same data.

The captured graphs are rewritten before anything compares or restores them. The rest of the resume then sees a snapshot
that was taken with the data at its new place, and the loop's variables and the loaders' workers get paths that exist.
"""

import functools
import os
import sys
from collections.abc import Callable, Iterable
from typing import Any

from lmres.adapters.loaders.passes import LoaderPosition
from lmres.adapters.loaders.trail import Trail
from lmres.adapters.loaders.workers import map_saved_state
from lmres.adapters.variables import compare, serialization, withheld
from lmres.adapters.variables.baseline import digest_of_array, digest_of_container
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind
from lmres.adapters.variables.tensors import TensorNodeData, ValueSource
from lmres.adapters.variables.values import PATH_LABELS
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.verification.data_files import FileSet, is_text_array, match_file_sets


class Relocation:
    """The sets of files that have the captured contents under another path. It is falsy if there are none.

    Args:
        earlier: The files of the captured setup.
        current: The files of this setup.
        live: The object graph of this setup.

    Attributes:
        moved_folders: The old and new form of each rewritten path that is no data file. Outputs may be below it.
    """

    def __init__(self, earlier: Iterable[FileSet], current: Iterable[FileSet], live: Graph) -> None:
        pairs = match_file_sets(earlier, current)
        moved = [(old, new) for old, new in pairs if old.root != new.root and new.has_same_contents(old)]
        moved = [(old, new) for old, new in moved if old.root and new.root]
        self.moved_folders: dict[str, str] = {}
        self._live = live
        self._sets = [new for _, new in moved]
        self._roots = sorted({(old.root, new.root) for old, new in moved}, key=lambda pair: -len(pair[1]))
        self._prefixes = sorted({_without_common_end(*pair) for pair in self._roots}, key=lambda pair: -len(pair[0]))
        self._other_roots = tuple(f"{old.root}/" for old, new in pairs if not new.has_same_contents(old))

    def __bool__(self) -> bool:
        return bool(self._roots)

    def rewrite(self, graph: Graph) -> None:
        """Rewrite the paths in a captured graph, and in the states that its data loaders have saved."""
        for node in graph:
            withheld.map_texts(node, self._to_new)
            if node.kind is Kind.VALUE and node.label in PATH_LABELS:
                node.data = self._to_new(node.data)
            elif node.kind is Kind.FILE:
                node.data = [self._to_new(node.data[0]), *node.data[1:]]
            elif node.kind is Kind.PASS:
                self._rewrite_pass(node)

    def adopt_digests(self, graph: Graph, setup_walk: WalkResult) -> None:
        """Give each long list or array of a captured graph its live digest, if only the moved paths differ."""
        for index, live_index in compare.match_nodes(graph, setup_walk.graph).items():
            node = graph[index]
            live_node = setup_walk.graph[live_index]
            live = setup_walk.objects[live_index]
            if node.kind is not live_node.kind or node.kind not in (Kind.LONG, Kind.ARRAY):
                continue
            if node.data != live_node.data and self._has_only_moved(node, live):
                node.data = live_node.data

    def _has_only_moved(self, node: GraphNode, live: Any) -> bool:
        if node.kind is Kind.LONG:
            return bool(digest_of_container(live, self.to_old) == node.data)
        info = TensorNodeData(*node.data)
        if info.source != ValueSource.CONSTANT or not is_text_array(live) or live.dtype.kind not in info.dtype:
            return False
        old_paths = [self.to_old(os.fsdecode(path)) for path in live.tolist()]
        items = old_paths if live.dtype.kind == "U" else list(map(os.fsencode, old_paths))
        return bool(digest_of_array(sys.modules["numpy"].array(items, info.dtype)) == info.where)

    def to_old(self, text: str) -> str:
        """Return the path that a file of this process had in the captured one."""
        return _swap_prefix(text, [(new, old) for old, new in self._roots])

    def _to_new(self, text: str) -> str:
        new = _swap_prefix(text, self._prefixes)
        if new == text or text in self._live_strings or f"{text}/".startswith(self._other_roots):
            return text
        if any(
            files.suffix and new.startswith(f"{files.root}/") and new.endswith(files.suffix) for files in self._sets
        ):
            return new
        if text in self.moved_folders or os.path.isdir(new):  # noqa: PTH112
            self.moved_folders[text] = new
            return new
        return new if os.path.lexists(new) else text

    @functools.cached_property
    def _live_strings(self) -> set[str]:
        """What this setup still holds has not moved, like an output folder beside the old data."""
        paths = (node.data for node in self._live if node.kind is Kind.VALUE and node.label in PATH_LABELS)
        texts = (part for node in self._live for part in (*node.values, *node.items) if type(part) is str)
        return {*paths, *texts}

    def _rewrite_pass(self, node: GraphNode) -> None:
        rewrite: Callable[[bytes], bytes] = functools.partial(serialization.edit_graph, edit=self.rewrite)

        def rewrite_notes(notes: dict[int, Any]) -> dict[int, Any]:
            return {worker: [count, map_saved_state(data, rewrite)] for worker, (count, data) in notes.items()}

        position = LoaderPosition(*node.data)
        position = position._replace(sampler=rewrite(position.sampler), notes=rewrite_notes(position.notes))
        if position.trail is not None:
            trail = Trail(*position.trail)
            trail = trail._replace(
                notes=rewrite_notes(trail.notes), state=rewrite(trail.state), dataset=rewrite(trail.dataset)
            )
            position = position._replace(trail=list(trail))
        node.data = list(position)


def _swap_prefix(text: str, prefixes: Iterable[tuple[str, str]]) -> str:
    for old, new in prefixes:
        if text.startswith(old) and text[len(old) : len(old) + 1] in ("", "/"):
            return new + text[len(old) :]
    return text


def _without_common_end(old: str, new: str) -> tuple[str, str]:
    """Return the folders in which two paths differ: ``/a`` and ``/b`` for ``/a/train`` and ``/b/train``."""
    while True:
        old_parent, _, old_name = old.rpartition("/")
        new_parent, _, new_name = new.rpartition("/")
        if old_name != new_name or not (old_parent and new_parent):
            return old, new
        old = old_parent
        new = new_parent
