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
from lmres.adapters.variables.tensors import Described, ValueSource
from lmres.adapters.variables.walk import Walk

NEAR_BATCHES = 32
"""To fetch so many batches is faster than to start the workers of a loader again."""


class TakenBatches:
    """What the loops of this process have taken, when it has just reached its last head."""

    def __init__(self, present: Walk, passes: Passes) -> None:
        made = zip(present.objects, present.graph, strict=True)
        self._tensors = {id(each): each for each, node in made if is_made_data(node)}
        self._batches = {id(each): (each, list(mine.batches)) for each in passes if (mine := pass_of(each)) is not None}
        self.beginnings: dict[int, tuple[bytes, ...]] = {}
        """For each iterator, how the donor had begun the pass to which it was moved."""

    def __contains__(self, tensor: object) -> bool:
        return id(tensor) in self._tensors

    def batches(self, iterator: object) -> list[Any]:
        return self._batches.get(id(iterator), (None, []))[1]


class _Follower(Mover):
    """Moves the loaders to the donor's place, which is so many ``steps`` ahead."""

    def __init__(self, passes: Passes, graph: Graph, taken: TakenBatches, steps: int) -> None:
        super().__init__(passes, graph, is_others=True)
        self._taken = taken
        self._steps = steps

    def move(self, iterator: Any, loader: Any, place: PassPlace, state: Any = None) -> None:
        mine = pass_of(iterator)
        held = self._taken.batches(iterator)
        beginning = place.made, place.first, place.sampler
        assert mine is not None
        ahead = place.delivered - mine.delivered
        is_same_pass = self._taken.beginnings.get(id(iterator)) == beginning
        self._taken.beginnings[id(iterator)] = beginning
        if is_stream(iterator):  # one that has begun again has fewer batches than steps
            reads_on = ahead >= max(0, self._steps) or (is_same_pass and ahead == 0)
        else:
            reads_on = is_same_pass and mine.length == place.length and max(0, self._steps) <= ahead <= NEAR_BATCHES
        mine.batches.clear()
        if reads_on and not mine.is_over:
            self._fetch(iterator, ahead, held)
        else:
            mine.batches.extend(held)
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
        graph = captured.graph
        first = captured.first
        scopes = compare.pairs(graph, first)
        indices = {id(node): index for index, node in enumerate(graph)}
        found = {}
        for path, node in nodes.below(graph, [0]):
            index = indices[id(node)]
            if node.kind is Kind.SCOPE:
                was = scopes.get(index)
            elif node.kind is Kind.OBJECT:
                was = node.first
            else:
                was = None
            before = first[was].parts() if was is not None and index else {}
            for place, part in node.parts().items() if before else ():
                is_named = type(place) is not int and place not in self.of_loops
                if is_named and is_as_before(graph, part, first, before.get(place, MISSING)):
                    found[path, place] = index, part
        self._steps.add(captured.step)
        self._found = {key: each for key, each in found.items() if self._found is None or key in self._found}
        places: dict[int, set[object]] = {}
        for (_, place), (index, part) in self._found.items():
            if len(self._steps) > 1 or type(part) not in (int, bool):
                places.setdefault(index, set()).add(place)
        return places


def is_as_before(graph: Graph, part: Any, first: Graph, was: Any) -> bool:
    """Return whether a part is that of the baseline, and holds no object that may have changed."""
    if not compare.is_unchanged(graph, part, first, was):
        return False
    if not is_node(part):
        return True
    node = graph[part[0]]
    old = first[was[0]]
    if node.kind in (Kind.TENSOR, Kind.ARRAY):
        return Described(*node.data).holds == ValueSource.CONSTANT
    parts = [*node.values, *node.items]
    is_plain = node.kind in (Kind.OBJECT, Kind.TUPLE, Kind.VALUE) and not any(map(is_node, parts))
    return is_plain and same(parts, [*old.values, *old.items])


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
        if taken is not None:
            mover = _Follower(contents.passes, captured.graph, taken, steps)
        else:
            mover = None
        super().__init__(captured, contents, mover)
        self._taken = taken or ()
        self._unchanged = unchanged or {}
        self._lacking = lacking

    def own_nodes(self, twins: Mapping[int, int], present: Walk) -> set[int]:
        names = {name for name, item in self._captured.items.items() if item in self._lacking}
        tensors = ((at, node) for at, node in enumerate(self._captured.graph) if node.kind in (Kind.TENSOR, Kind.ARRAY))
        lacking = {at for at, node in tensors if node.data[0] == ValueSource.STORED and node.data[1][0] in names}
        return lacking | super().own_nodes(twins, present)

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
        logs = {at for at in twins if graph[at].kind is Kind.FILE and "r" not in graph[at].data[1]}
        return logs | {
            at for at, twin in twins.items() if is_made_data(graph[at]) and present.objects[twin] in self.taken
        }
