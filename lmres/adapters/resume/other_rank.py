"""Decide what a rank keeps when it continues from the snapshot of another one, its *donor*.

That happens when the number of ranks has changed, and when a replica is healed in quorum mode.

1. The loop continues in the donor's round, with its counters. What the set-up has made, such as the rank, stays.
2. A data loader is moved to the same part of its pass, with this rank's own sampler or stream.
3. What a loop has taken from its iterator is this rank's data, and stays. So do open files, and the offset of a range
   with a stride.
4. What the loop has made keeps its rank: a number with a name such as ``rank``, and the arguments of a generator.
5. A random generator stays if the ranks have seeded it differently.
"""

import re
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from lmres.adapters.capture import rng
from lmres.adapters.program import generators
from lmres.adapters.program.loaders.mover import Mover
from lmres.adapters.resume.progress import Head
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.variables import values
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import GraphNode, Kind, is_node
from lmres.adapters.variables.tensors import Described, ValueSource
from lmres.adapters.variables.walk import Walk

_OF_RANK = re.compile(
    r"(?i)(^|[._:])(rank|process_index|shard_(id|index)|world(_size)?|num_(replicas|samples|shards)|total_size)$"
)


class OtherRank:
    """The rules for one snapshot. A ``ProgramWriter`` asks for them."""

    may_end_elsewhere = True
    """Whether the outermost loop ends where this process would end it."""

    def __init__(self, captured: Captured, contents: ProgramContents, mover: Mover | None = None) -> None:
        self.mover = mover or Mover(contents.passes, captured.graph, is_others=True)
        self.heads: list[Head] = []
        """The running loops that the writer has met on the way to the captured one, outermost first."""
        self._captured = captured
        self._contents = contents

    def own_generators(self) -> list[Callable[[], object]]:
        """Return what sets those generators of the process to their present state that this rank must keep."""
        return generators.kept_by_rank(self._contents.set_up.generators, self._captured.notes.set_up.generators)

    def own_nodes(self, twins: Mapping[int, int], present: Walk) -> set[int]:
        """Return the nodes in whose place this rank keeps what it has. ``twins``: the node in ``present`` of each.

        A number has no node. So the graph gets one more, which takes the place of each part that stays."""
        graph = self._captured.graph
        placeholder = len(graph)
        graph.append(GraphNode(Kind.INERT, ""))
        preserved = {placeholder}

        for index, live_index in twins.items():
            node = graph[index]
            live_node = present.graph[live_index]
            live = present.objects[live_index]
            if self._is_own(node, live_node, live):
                preserved.add(index)
            elif node.kind is live_node.kind is Kind.ITERATOR and node.items and live_node.items:
                if is_node(node.items[0]) and is_node(live_node.items[0]):
                    donor_iterable = graph[node.items[0][0]]
                    local_iterable = present.graph[live_node.items[0][0]]
                    _keep_offset(donor_iterable, local_iterable)
            elif local_keys := set(self._own_parts(index, live_node, live)):
                node.set_parts(local_keys & live_node.parts().keys(), [placeholder])
        return preserved

    def _is_own(self, node: GraphNode, here: GraphNode, live: object) -> bool:
        if node.kind is Kind.STATE and (isinstance(live, torch.Generator) or rng.is_generator(live)):
            if node.first is not None and here.first is not None:
                node = self._captured.first[node.first]
                here = self._contents.baseline.graph[here.first]
            return _origin(node) != _origin(here)
        return node.kind is Kind.FILE or (is_made_data(node) and self._is_taken(live))

    def _is_taken(self, tensor: object) -> bool:
        """Return whether this process's loop has made a tensor that it holds."""
        return True

    def _own_parts(self, index: int, here: GraphNode, live: Any) -> Iterator[Any]:
        node = self._captured.graph[index]
        if issubclass(type(live), torch.utils.data.IterableDataset):  # reading it up to its place sets the others
            yield from (name for name in node.names if "epoch" not in name)
        elif node.first is None:
            live_parts = here.parts() if node.names else {}
            yield from (name for name in node.names if type(live_parts.get(name)) is int and _OF_RANK.search(name))
            if type(live) is types.GeneratorType:
                code = live.gi_code
                arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
                yield from (name for name in arguments if type(live_parts.get(name)) is list)


def is_made_data(node: GraphNode) -> bool:
    """Return whether this is a tensor that a loop has made, and that may be a batch."""
    if node.kind not in (Kind.TENSOR, Kind.ARRAY) or node.first is not None:
        return False
    described = Described(*node.data)
    belongs_to_model = described.holds == ValueSource.KEPT or described.is_parameter or described.is_sharded
    return bool(described.shape) and not belongs_to_model


def _origin(node: GraphNode) -> str:
    states = generators.states({"": values.with_state(node, MISSING)})
    return generators.origins(states)[""]


def _keep_offset(donors: GraphNode, mine: GraphNode) -> None:
    """Shift what is left of the donor's ``range(rank, count, ranks)`` to this rank."""
    if donors.label == mine.label == "range":
        start, stop, step = donors.data
        local_start, _, local_step = mine.data
        if step == local_step and step > 1:
            donors.data = [start - start % step + local_start % step, stop, step]
