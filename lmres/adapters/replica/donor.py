"""The rules by which a new replica takes the variables of another one, again and again until it takes part.

They add three to those of ``adapters/resume/other_rank.py``:

1. The batch that the loop has taken stays in its place through all writes. Its loader fills it again.
2. A stream is read on from where it is.
3. If the slot's own state was restored first, a value stays that the donor's loop has never changed. Rank 0 may
   evaluate the model alone, and keep the best result. ``own_variables.py`` has newer values, also on a new node.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from lmres.adapters.program.loaders.mover import Mover
from lmres.adapters.program.loaders.passes import Passes, PassPlace, is_stream, pass_of
from lmres.adapters.resume.other_rank import OtherRank, is_made_data
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.variables import compare, nodes
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, is_node, same
from lmres.adapters.variables.tensors import SOURCE_FIELD, WHERE_FIELD, Described, ValueSource
from lmres.adapters.variables.walk import Walk

NEAR_BATCHES = 32
"""To fetch so many batches is faster than to start the workers of a loader again."""


class TakenBatches:
    """What the loops of this process have taken, when it has just reached its last head."""

    def __init__(self, present: Walk, passes: Passes) -> None:
        pairs = zip(present.objects, present.graph, strict=True)
        self._tensors = {id(obj): obj for obj, node in pairs if is_made_data(node)}
        self._batches: dict[int, tuple[object, list[Any]]] = {}
        for iterator in passes:
            loader_pass = pass_of(iterator)
            if loader_pass is not None:
                self._batches[id(iterator)] = iterator, list(loader_pass.batches)
        self.beginnings: dict[int, tuple[bytes, ...]] = {}
        """For each iterator, how the donor had begun the pass to which it was moved."""

    def __contains__(self, tensor: object) -> bool:
        return id(tensor) in self._tensors

    def batches(self, iterator: object) -> list[Any]:
        _, batches = self._batches.get(id(iterator), (None, []))
        return batches


class _Follower(Mover):
    """Moves the loaders to the donor's place, which is so many ``steps`` ahead."""

    def __init__(self, passes: Passes, graph: Graph, taken: TakenBatches, steps: int) -> None:
        super().__init__(passes, graph, is_others=True)
        self._taken = taken
        self._steps = steps

    def move(self, iterator: Any, loader: Any, place: PassPlace, state: Any = None) -> None:
        live_pass = pass_of(iterator)
        current_batches = self._taken.batches(iterator)
        pass_start = place.made, place.first, place.sampler
        assert live_pass is not None
        ahead = place.delivered - live_pass.delivered
        is_same_pass = self._taken.beginnings.get(id(iterator)) == pass_start
        self._taken.beginnings[id(iterator)] = pass_start

        min_ahead = max(0, self._steps)
        if is_stream(iterator):  # one that has begun again has fewer batches than steps
            can_read_forward = ahead >= min_ahead or (is_same_pass and ahead == 0)
        else:
            can_read_forward = is_same_pass and live_pass.length == place.length and min_ahead <= ahead <= NEAR_BATCHES

        live_pass.batches.clear()
        if can_read_forward and not live_pass.is_over:
            self._fetch(iterator, ahead, current_batches)
        else:
            live_pass.batches.extend(current_batches)
            super().move(iterator, loader, place, state)


class UnchangedPlaces:
    """The places that no donor was seen to change. A counter may be back at its first value by chance, so one counts
    only after two steps were seen, and the variable of a loop never does."""

    def __init__(self) -> None:
        self.of_loops: set[str] = set()
        self._found: dict[tuple[str, object], tuple[int, object]] | None = None
        self._steps: set[int] = set()

    def add(self, captured: Captured) -> dict[int, set[object]]:
        """Look at one more state. Return the unchanged places of each of its nodes."""
        unchanged = self._find_unchanged(captured.graph, captured.first)
        self._steps.add(captured.step)
        if self._found is not None:
            unchanged = {key: entry for key, entry in unchanged.items() if key in self._found}
        self._found = unchanged

        names_by_node: dict[int, set[object]] = {}
        for (_, name), (index, value) in unchanged.items():
            may_be_counter = type(value) in (int, bool)
            if len(self._steps) > 1 or not may_be_counter:
                names_by_node.setdefault(index, set()).add(name)
        return names_by_node

    def _find_unchanged(self, graph: Graph, baseline: Graph) -> dict[tuple[str, object], tuple[int, object]]:
        """Return the variables that equal the baseline, as ``(owner's path, name): (owner's index, value)``."""
        matches = compare.pairs(graph, baseline)
        indices = {id(node): index for index, node in enumerate(graph)}
        unchanged: dict[tuple[str, object], tuple[int, object]] = {}
        for path, node in nodes.below(graph, [0]):
            index = indices[id(node)]
            if node.kind is Kind.SCOPE:
                baseline_index = matches.get(index)
            elif node.kind is Kind.OBJECT:
                baseline_index = node.first
            else:
                continue
            if baseline_index is None or index == 0:  # node 0 is the root
                continue

            baseline_values = baseline[baseline_index].parts()
            if not baseline_values:
                continue
            for name, value in node.parts().items():
                is_candidate = type(name) is not int and name not in self.of_loops
                if is_candidate and is_as_before(graph, value, baseline, baseline_values.get(name, MISSING)):
                    unchanged[path, name] = index, value
        return unchanged


def is_as_before(graph: Graph, part: Any, first: Graph, was: Any) -> bool:
    """Return whether a part is that of the baseline, and holds no object that may have changed."""
    if not compare.is_unchanged(graph, part, first, was):
        return False
    if not is_node(part):
        return True

    node = graph[part[0]]
    baseline_node = first[was[0]]
    if node.kind in (Kind.TENSOR, Kind.ARRAY):
        return Described(*node.data).holds == ValueSource.CONSTANT
    children = [*node.values, *node.items]
    is_plain = node.kind in (Kind.OBJECT, Kind.TUPLE, Kind.VALUE) and not any(map(is_node, children))
    return is_plain and same(children, [*baseline_node.values, *baseline_node.items])


class DonorRules(OtherRank):
    """The rules for the state of another replica.

    Args:
        taken: None before the last head, where no loader is moved.
        steps: By which the state is ahead of this process's variables.
        unchanged: From ``UnchangedPlaces.add``.
        lacking: The tensors that the donor has not sent.
    """

    may_end_elsewhere = False

    def __init__(
        self,
        captured: Captured,
        contents: ProgramContents,
        taken: TakenBatches | None,
        *,
        steps: int = 0,
        unchanged: Mapping[int, Collection[object]] | None = None,
        lacking: Collection[str] = (),
    ) -> None:
        mover = None
        if taken is not None:
            mover = _Follower(contents.passes, captured.graph, taken, steps)
        super().__init__(captured, contents, mover)
        self._taken = taken or ()
        self._unchanged = unchanged or {}
        self._lacking = lacking

    def own_nodes(self, twins: Mapping[int, int], present: Walk) -> set[int]:
        omitted_names = {name for name, item in self._captured.items.items() if item in self._lacking}
        omitted_nodes = set()
        for index, node in enumerate(self._captured.graph):
            if node.kind in (Kind.TENSOR, Kind.ARRAY) and node.data[SOURCE_FIELD] == ValueSource.STORED:
                stored_name = node.data[WHERE_FIELD][0]
                if stored_name in omitted_names:
                    omitted_nodes.add(index)
        return omitted_nodes | super().own_nodes(twins, present)

    def _is_taken(self, tensor: object) -> bool:
        return tensor in self._taken

    def _own_parts(self, index: int, here: GraphNode, live: Any) -> Iterator[Any]:
        yield from self._unchanged.get(index, ())
        yield from super()._own_parts(index, here, live)


class OwnSlotRules(OtherRank):
    """The rules for the slot's own state. The steps after it are not lost, so no log is cut."""

    may_end_elsewhere = False

    def __init__(self, captured: Captured, contents: ProgramContents) -> None:
        super().__init__(captured, contents, Mover(contents.passes, captured.graph))
        self.taken: TakenBatches | tuple[()] = ()

    def own_nodes(self, twins: Mapping[int, int], present: Walk) -> set[int]:
        graph = self._captured.graph
        indices = set()
        for index, live_index in twins.items():
            node = graph[index]
            if node.kind is Kind.FILE:
                _path, mode, *_ = node.data
                if "r" not in mode:  # a log file
                    indices.add(index)
            if is_made_data(node) and present.objects[live_index] in self.taken:
                indices.add(index)
        return indices
