"""The rules for applying a donor's variables to a joining replica, which repeats that until it has caught up.

They extend the rules of ``lmres.autoresume.resume.other_ranks.cross_rank`` in three ways:

1. The batch that the loop has already fetched stays in place across all restores. Its data loader refills it.
2. A data stream is read forward from its current position.
3. The variables that ``own_values`` chooses keep this rank's values.
"""

from collections.abc import Collection, Mapping
from typing import Any

from lmres.adapters.capture.nested import nested_items
from lmres.adapters.loaders.mover import LoaderRestorer
from lmres.adapters.loaders.passes import LoaderPosition, LoaderTracker, get_loader_pass, is_stream
from lmres.adapters.variables.nodes import Graph, Kind
from lmres.adapters.variables.tensors import SOURCE_FIELD, WHERE_FIELD, ValueSource
from lmres.adapters.variables.walk import WalkResult
from lmres.autoresume.resume.other_ranks.cross_rank import CrossRankRules, may_be_batch
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.autoresume.snapshots.contents import ProgramContents

MAX_CATCH_UP_BATCHES = 32
"""Fetching up to this many batches is faster than restarting a data loader's workers."""


class FetchedBatches:
    """The batches that this process's loops had already fetched when it reached the restore point.

    Args:
        live_walk: The program's variables at the restore point.
        passes: Tracks this process's loader passes.
        samples: Values that serve many steps, such as the order of an epoch. They are no batches.
    """

    def __init__(self, live_walk: WalkResult, passes: LoaderTracker, samples: Collection[object]) -> None:
        pairs = zip(live_walk.objects, live_walk.graph, strict=True)
        sample_ids = set(map(id, nested_items(list(samples))))
        self._tensors = {id(obj): obj for obj, node in pairs if may_be_batch(node) and id(obj) not in sample_ids}
        self._batches: dict[int, tuple[object, list[Any]]] = {}
        for iterator in passes:
            loader_pass = get_loader_pass(iterator)
            if loader_pass is not None:
                self._batches[id(iterator)] = iterator, list(loader_pass.batches)
        self.pass_starts: dict[int, tuple[bytes, ...]] = {}
        """The initial RNG and sampler states of the donor pass that each iterator was last moved to, by iterator id."""

    def __contains__(self, tensor: object) -> bool:
        return id(tensor) in self._tensors

    def batches(self, iterator: object) -> list[Any]:
        _, batches = self._batches.get(id(iterator), (None, []))
        return batches


class _DonorIteratorRestorer(LoaderRestorer):
    """Advances this rank's DataLoader iterators to the donor's position.

    Args:
        passes: Tracks this process's loader passes.
        graph: The donor's object graph.
        fetched_batches: The batches that the program holds, which are refilled in place.
        steps_ahead: The number of steps by which the donor's state is ahead of this process.
        own_counts: From ``OwnValues.batch_counts``. A pass of such a length is moved there instead.
    """

    def __init__(
        self,
        passes: LoaderTracker,
        graph: Graph,
        fetched_batches: FetchedBatches,
        steps_ahead: int,
        own_counts: Mapping[int, int],
    ) -> None:
        super().__init__(passes, graph, from_other_rank=True)
        self._fetched_batches = fetched_batches
        self._steps_ahead = steps_ahead
        self._own_counts = own_counts

    def move(self, iterator: Any, loader: Any, position: LoaderPosition, state: Any = None) -> None:
        """Move an iterator to the donor's position, by reading forward if possible, or else by restarting its pass.

        Args:
            iterator: The iterator to move in place.
            loader: The iterator's DataLoader.
            position: The donor's position.
            state: The saved state of the loader or its dataset, if any.
        """
        live_pass = get_loader_pass(iterator)
        current_batches = self._fetched_batches.batches(iterator)
        pass_start = position.rng_at_creation, position.rng_at_first_index, position.sampler
        assert live_pass is not None
        if (count := self._own_counts.get(live_pass.length)) is not None:
            if count == live_pass.delivered:
                return
            position = position._replace(delivered=count, length=live_pass.length, is_over=False)
        ahead = position.delivered - live_pass.delivered
        is_same_pass = self._fetched_batches.pass_starts.get(id(iterator)) == pass_start
        self._fetched_batches.pass_starts[id(iterator)] = pass_start

        min_ahead = max(0, self._steps_ahead)
        if is_stream(iterator):  # a stream that restarted has advanced by fewer batches than steps
            can_read_forward = ahead >= min_ahead or (is_same_pass and ahead == 0)
        else:
            can_read_forward = (
                is_same_pass and live_pass.length == position.length and min_ahead <= ahead <= MAX_CATCH_UP_BATCHES
            )

        live_pass.batches.clear()
        if can_read_forward and not live_pass.is_over:
            self._fetch(iterator, ahead, current_batches)
        else:
            live_pass.batches.extend(current_batches)
            super().move(iterator, loader, position, state)


class DonorRules(CrossRankRules):
    """Decides which of this rank's values to keep when restoring a donor's state.

    Args:
        captured: The donor's state.
        contents: Provides access to this process's variables and data loaders.
        fetched_batches: The batches that the program holds, or None before the restore point, where no loader is moved.
        steps_ahead: The number of steps by which the donor's state is ahead of this process's variables.
        own_nodes: The nodes that keep this rank's values, from ``OwnValues.keep_own``.
        own_counts: The positions of this rank's own loader passes, from ``OwnValues.batch_counts``.
        omitted: The names of the tensors that the donor did not send.
    """

    uses_local_loop_length = False

    def __init__(
        self,
        captured: SnapshotReader,
        contents: ProgramContents,
        fetched_batches: FetchedBatches | None,
        *,
        steps_ahead: int = 0,
        own_nodes: Collection[int] = (),
        own_counts: Mapping[int, int] | None = None,
        omitted: Collection[str] = (),
    ) -> None:
        mover = None
        if fetched_batches is not None:
            mover = _DonorIteratorRestorer(
                contents.passes, captured.graph, fetched_batches, steps_ahead, own_counts or {}
            )
        super().__init__(captured, contents, mover)
        self._fetched_batches = fetched_batches or ()
        self._own_nodes = own_nodes
        self._omitted = omitted

    def rank_local_nodes(self, matches: Mapping[int, int], live_walk: WalkResult) -> set[int]:
        """Return the indices of the graph nodes that keep their local value, including tensors that were not sent."""
        omitted_names = {name for name, item in self._captured.item_names.items() if item in self._omitted}
        omitted_nodes = set(self._own_nodes)
        for index, node in enumerate(self._captured.graph):
            if node.kind in (Kind.TENSOR, Kind.ARRAY) and node.data[SOURCE_FIELD] == ValueSource.STORED:
                stored_name = node.data[WHERE_FIELD][0]
                if stored_name in omitted_names:
                    omitted_nodes.add(index)
        return omitted_nodes | super().rank_local_nodes(matches, live_walk)

    def _is_local_batch(self, tensor: object) -> bool:
        return tensor in self._fetched_batches


class LocalSnapshotRules(CrossRankRules):
    """Decides which live values to keep when a joining replica restores its local snapshot.

    The steps after the snapshot are not lost, so log files are not truncated.
    """

    uses_local_loop_length = False

    def __init__(self, captured: SnapshotReader, contents: ProgramContents) -> None:
        super().__init__(captured, contents, LoaderRestorer(contents.passes, captured.graph))
        self.fetched_batches: FetchedBatches | tuple[()] = ()
        self.recomputed_nodes: Collection[int] = ()

    def rank_local_nodes(self, matches: Mapping[int, int], live_walk: WalkResult) -> set[int]:
        """Return the indices of the graph nodes to leave untouched: log files, fetched batches, recomputed values."""
        graph = self._captured.graph
        indices = set(self.recomputed_nodes)
        for index, live_index in matches.items():
            node = graph[index]
            if node.kind is Kind.FILE:
                _path, mode, *_ = node.data
                if "r" not in mode:  # a log file
                    indices.add(index)
            if may_be_batch(node) and live_walk.objects[live_index] in self.fetched_batches:
                indices.add(index)
        return indices
