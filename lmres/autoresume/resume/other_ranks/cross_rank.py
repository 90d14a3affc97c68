"""Decide which state a rank keeps when it continues from the snapshot of another rank, its *donor*.

This happens after the world size has changed, and when a replica group is healed in quorum mode.

1. The loop continues at the donor's iteration, with the donor's counters. Values from the setup, such as the rank, are
   kept.
2. A data loader is moved to the same fraction of its pass, but uses this rank's sampler or stream.
3. Items that a loop has already taken from its iterator are this rank's data, and are kept. So are open files and the
   offset of a strided range.
4. A generator function that the loop has called keeps the lists that it was given.
5. An RNG keeps its state if the two ranks seeded it differently.

The other values that differ between ranks are found by comparing digests: see ``new_ranks`` for a new world size, and
``lmres.autoresume.replica.own_values`` for a heal.
"""

import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from lmres.adapters.capture import rng, rng_seeds
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.loaders.mover import LoaderRestorer
from lmres.adapters.variables import values
from lmres.adapters.variables.nodes import GraphNode, Kind, is_node
from lmres.adapters.variables.tensors import TensorNodeData, ValueSource
from lmres.adapters.variables.walk import WalkResult
from lmres.autoresume.resume.other_ranks.progress import CapturedLoop
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.autoresume.snapshots.contents import ProgramContents


class CrossRankRules:
    """Tells a ``ProgramWriter`` which parts of a donor's snapshot must not overwrite this rank's state."""

    uses_local_loop_length = True
    """Whether the length of the outermost loop comes from this process instead of the snapshot."""

    def __init__(
        self, captured: SnapshotReader, contents: ProgramContents, mover: LoaderRestorer | None = None
    ) -> None:
        self.mover = mover or LoaderRestorer(contents.passes, captured.graph, from_other_rank=True)
        self.heads: list[CapturedLoop] = []
        """The running loops that the writer has passed while seeking, outermost first."""
        self._captured = captured
        self._contents = contents

    def save_rank_local_rng(self) -> list[Callable[[], object]]:
        """Save the process-wide RNG states that this rank must keep, and return callbacks that restore them."""
        return rng_seeds.rank_local_restorers(
            self._contents.setup_metadata.generators, self._captured.metadata.set_up.generators
        )

    def rank_local_nodes(self, matches: Mapping[int, int], live_walk: WalkResult) -> set[int]:
        """Return the indices of the captured nodes that must not be written, so that this rank keeps its values.

        This modifies the captured graph. Plain values such as numbers have no node, so each kept value is replaced by a
        reference to a new placeholder node. Strided ranges are shifted to this rank's offset.

        Args:
            matches: Maps captured node indices to node indices in ``live_walk``.
            live_walk: This process's current object graph.
        """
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
        """Return whether a whole object is kept: a differently seeded RNG, an open file, or this rank's batch."""
        if node.kind is Kind.STATE and (isinstance(live, torch.Generator) or rng.is_generator(live)):
            if node.first is not None and live_node.first is not None:
                node = self._captured.baseline_graph[node.first]
                live_node = self._contents.baseline.graph[live_node.first]
            return _rng_origin(node) != _rng_origin(live_node)
        return node.kind is Kind.FILE or (may_be_batch(node) and self._is_local_batch(live))

    def _is_local_batch(self, tensor: object) -> bool:
        """Return whether a live tensor was created by this process's loop. Subclasses can narrow this."""
        return True

    def _rank_local_keys(self, index: int, live_node: GraphNode, live: Any) -> Iterator[Any]:
        """Yield the names of the attributes or variables of a captured node that keep this rank's values."""
        node = self._captured.graph[index]
        # Only the epoch is written. Rereading the dataset up to its position sets the other attributes.
        if issubclass(type(live), torch.utils.data.IterableDataset):
            yield from (name for name in node.names if "epoch" not in name)
        elif node.first is None and type(live) is types.GeneratorType:
            code = live.gi_code
            arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
            live_parts = live_node.parts()
            yield from (name for name in arguments if type(live_parts.get(name)) is list)


def may_be_batch(node: GraphNode) -> bool:
    """Return whether a node is a non-scalar tensor or array that a loop created and that is not part of a model."""
    if node.kind not in (Kind.TENSOR, Kind.ARRAY) or node.first is not None:
        return False
    described = TensorNodeData(*node.data)
    belongs_to_model = described.source == ValueSource.KEPT or described.is_parameter or described.is_sharded
    return bool(described.shape) and not belongs_to_model


def _rng_origin(node: GraphNode) -> str:
    """Return a digest that identifies how the RNG of a graph node was seeded."""
    states = rng_seeds.collect_states({"": values.restore_state(node, MISSING)})
    return rng_seeds.seed_digests(states)[""]


def _shift_range(donor_range: GraphNode, local_range: GraphNode) -> None:
    """Shift the remainder of the donor's ``range(rank, count, world_size)`` to this rank's offset."""
    if donor_range.label == local_range.label == "range":
        start, stop, step = donor_range.data
        local_start, _, local_step = local_range.data
        if step == local_step and step > 1:
            donor_range.data = [start - start % step + local_start % step, stop, step]
