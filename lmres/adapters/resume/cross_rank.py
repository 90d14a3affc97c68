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
from lmres.adapters.program import rng_seeds
from lmres.adapters.program.loaders.mover import LoaderRestorer
from lmres.adapters.resume.progress import CapturedLoop
from lmres.adapters.snapshots.captured import SnapshotReader
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.variables import values
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import GraphNode, Kind, is_node
from lmres.adapters.variables.tensors import TensorNodeData, ValueSource
from lmres.adapters.variables.walk import WalkResult

_RANK_SPECIFIC_NAME = re.compile(
    r"(?i)(^|[._:])(rank|process_index|shard_(id|index)|world(_size)?|num_(replicas|samples|shards)|total_size)$"
)


class CrossRankRules:
    """The rules for one snapshot. A ``ProgramWriter`` asks for them."""

    uses_local_loop_length = True
    """Whether the outermost loop ends where this process would end it."""

    def __init__(
        self, captured: SnapshotReader, contents: ProgramContents, mover: LoaderRestorer | None = None
    ) -> None:
        self.mover = mover or LoaderRestorer(contents.passes, captured.graph, from_other_rank=True)
        self.heads: list[CapturedLoop] = []
        """The running loops that the writer has met on the way to the captured one, outermost first."""
        self._captured = captured
        self._contents = contents

    def save_rank_local_rng(self) -> list[Callable[[], object]]:
        """Return what sets those generators of the process to their present state that this rank must keep."""
        return rng_seeds.rank_local_restorers(
            self._contents.setup_metadata.generators, self._captured.metadata.set_up.generators
        )

    def rank_local_nodes(self, matches: Mapping[int, int], live_walk: WalkResult) -> set[int]:
        """Return the nodes in whose place this rank keeps what it has. ``twins``: the node in ``present`` of each.

        A number has no node. So the graph gets one more, which takes the place of each part that stays."""
        graph = self._captured.graph
        placeholder = len(graph)
        graph.append(GraphNode(Kind.INERT, ""))
        preserved = {placeholder}

        for index, live_index in matches.items():
            node = graph[index]
            live_node = live_walk.graph[live_index]
            live = live_walk.objects[live_index]
            if self._is_rank_local(node, live_node, live):
                preserved.add(index)
            elif node.kind is live_node.kind is Kind.ITERATOR and node.items and live_node.items:
                if is_node(node.items[0]) and is_node(live_node.items[0]):
                    donor_iterable = graph[node.items[0][0]]
                    local_iterable = live_walk.graph[live_node.items[0][0]]
                    _shift_range(donor_iterable, local_iterable)
            elif local_keys := set(self._rank_local_keys(index, live_node, live)):
                node.set_parts(local_keys & live_node.parts().keys(), [placeholder])
        return preserved

    def _is_rank_local(self, node: GraphNode, live_node: GraphNode, live: object) -> bool:
        if node.kind is Kind.STATE and (isinstance(live, torch.Generator) or rng.is_generator(live)):
            if node.first is not None and live_node.first is not None:
                node = self._captured.baseline_graph[node.first]
                live_node = self._contents.baseline.graph[live_node.first]
            return _rng_origin(node) != _rng_origin(live_node)
        return node.kind is Kind.FILE or (may_be_batch(node) and self._is_local_batch(live))

    def _is_local_batch(self, tensor: object) -> bool:
        """Return whether this process's loop has made a tensor that it holds."""
        return True

    def _rank_local_keys(self, index: int, live_node: GraphNode, live: Any) -> Iterator[Any]:
        node = self._captured.graph[index]
        if issubclass(type(live), torch.utils.data.IterableDataset):  # reading it up to its place sets the others
            yield from (name for name in node.names if "epoch" not in name)
        elif node.first is None:
            live_parts = live_node.parts() if node.names else {}
            yield from (
                name for name in node.names if type(live_parts.get(name)) is int and _RANK_SPECIFIC_NAME.search(name)
            )
            if type(live) is types.GeneratorType:
                code = live.gi_code
                arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
                yield from (name for name in arguments if type(live_parts.get(name)) is list)


def may_be_batch(node: GraphNode) -> bool:
    """Return whether this is a tensor that a loop has made, and that may be a batch."""
    if node.kind not in (Kind.TENSOR, Kind.ARRAY) or node.first is not None:
        return False
    described = TensorNodeData(*node.data)
    belongs_to_model = described.source == ValueSource.KEPT or described.is_parameter or described.is_sharded
    return bool(described.shape) and not belongs_to_model


def _rng_origin(node: GraphNode) -> str:
    states = rng_seeds.collect_states({"": values.restore_state(node, MISSING)})
    return rng_seeds.seed_digests(states)[""]


def _shift_range(donor_range: GraphNode, local_range: GraphNode) -> None:
    """Shift what is left of the donor's ``range(rank, count, ranks)`` to this rank."""
    if donor_range.label == local_range.label == "range":
        start, stop, step = donor_range.data
        local_start, _, local_step = local_range.data
        if step == local_step and step > 1:
            donor_range.data = [start - start % step + local_start % step, stop, step]
