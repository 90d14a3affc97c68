"""Keep the values that differ between ranks from being copied to another rank when the world size changes.

Each rank restores the snapshot of one old rank. Before anything is written, the ranks compare digests of their setups
and of these snapshots. Then:

1. Samples that the setups made different, such as a shard that the loop shuffles, stay as this rank's setup made them.
2. Samples that the loop has computed again, with a length that fits the new world size, are kept too.
3. A new rank keeps its own value wherever the old ranks' snapshots differ, as in a running sum or a best result.
4. If its setup gave such an integer another start, as for a position in the data, it takes the old value plus that
   offset instead.
"""

from typing import cast

import msgspec

from lmres.adapters.capture.nested import nested_items
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.variables import locations
from lmres.adapters.variables.locations import Location, find_locations, keep_live_values, value_at
from lmres.adapters.variables.nodes import ATOMS, Atom, Kind, PickledNodeData, is_node, length_of
from lmres.adapters.variables.tensors import TensorNodeData
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.verification import ranks
from lmres.autoresume.resume.other_ranks.progress import is_scaled_length
from lmres.autoresume.snapshots.captured import SnapshotReader


class _RankDigests(msgspec.Struct, frozen=True):
    """What a rank shows the others, by location id.

    Attributes:
        samples: The digests of the samples from its setup.
        integers: The integers from its setup.
        captured: The digests of the plain values in its snapshot.
    """

    samples: dict[int, int]
    integers: dict[int, int]
    captured: dict[int, int]


class NewRankValues:
    """Edits a snapshot of another world size so that this rank keeps its own values. All ranks must create one.

    Args:
        captured: The snapshot.
        setup_walk: The object graph at the end of this process's setup.
        resharded: Describes the change of world size.

    Attributes:
        kept_nodes: The nodes that no write may restore.
    """

    def __init__(self, captured: SnapshotReader, setup_walk: WalkResult, resharded: Resharding) -> None:
        self._graph = captured.graph
        self._ratio = resharded.old_world_size / resharded.world_size
        self._rank = ranks.env_rank()
        self._old_rank = self._rank % resharded.old_world_size
        self._captured = find_locations(captured.graph)
        self._baseline = find_locations(captured.baseline_graph)
        self._differing: set[int] = set()
        """The locations at which this rank's snapshot holds values of only another rank."""
        self.kept_nodes: set[int] = set()
        if not ranks.has_peers():
            return

        in_setup = find_locations(setup_walk.graph)
        own = self._digests({key: value_at(setup_walk, location) for key, location in in_setup.items()})
        peers = [
            (self._rank + 1) % resharded.world_size,
            self._old_rank,
            (self._old_rank + 1) % min(resharded.old_world_size, resharded.world_size),
        ]
        received = ranks.exchange(msgspec.msgpack.encode(own), peers, "digests of the variables")
        neighbor, old_rank, other_old_rank = (msgspec.msgpack.decode(data, type=_RankDigests) for data in received)

        if self._rank != self._old_rank:
            self._differing = _differing_keys(own.captured, other_old_rank.captured)
            for key in _differing_keys(own.integers, old_rank.integers) & self._captured.keys():
                self._shift(key, own.integers[key] - old_rank.integers[key])
            for key in self._differing & in_setup.keys():
                self._reset(key, value_at(setup_walk, in_setup[key]))
        self._keep(_differing_keys(own.samples, neighbor.samples))

    def _digests(self, setup_values: dict[int, object]) -> _RankDigests:
        captured = {}
        for key, location in self._captured.items():
            if not is_node(location.part):
                captured[key] = locations.digest(location.part)
            elif (node := self._graph[location.part[0]]).is_plain and not location.has_entries:
                captured[key] = locations.digest(list(node.items))
        return _RankDigests(
            {key: locations.digest(value) for key, value in setup_values.items() if _selects_samples(value)},
            {key: value for key, value in setup_values.items() if type(value) is int and value.bit_length() < 63},
            captured,
        )

    def _shift(self, key: int, offset: int) -> None:
        location = self._captured[key]
        initial = self._baseline.get(key)
        if type(location.part) is int and (initial is None or initial.part != location.part):  # the loop advances it
            self._graph[location.owner].set_parts([location.route[-1]], location.part + offset)
            self._differing.discard(key)

    def _reset(self, key: int, value: object) -> None:
        """Replace another rank's value by that of this rank's setup. A warm-up iteration may change the live one."""
        location = self._captured[key]
        if type(value) in ATOMS:
            self._graph[location.owner].set_parts([location.route[-1]], cast(Atom, value))
        elif type(value) is list and is_node(location.part) and set(map(type, value)) <= ATOMS:
            self._graph[location.part[0]].items = list(value)
        else:
            self._keep({key})
        self._differing.discard(key)

    def _keep(self, keys: set[int]) -> None:
        self.kept_nodes |= keep_live_values(self._graph, map(self._captured.__getitem__, keys & self._captured.keys()))

    def on_restore_point(self, live_walk: WalkResult) -> None:
        """Keep the values of this rank that its loops have created by now."""
        live = find_locations(live_walk.graph)
        kept = self._differing & live.keys()
        for key in self._captured.keys() & live.keys():
            captured = self._captured[key]
            value = value_at(live_walk, live[key])
            if self._is_recomputed(captured, value):
                kept.add(key)
                self._move_iterators(captured, len(value))
            elif self._is_own_rank(captured, value):
                kept.add(key)
        self._keep(kept)

    def _is_recomputed(self, captured: Location, value: object) -> bool:
        old_length = self._length_of(captured)
        if not old_length or not _selects_samples(value):
            return False
        length = len(value)  # type: ignore[arg-type]
        return length != old_length and is_scaled_length(length, old_length, self._ratio)

    def _is_own_rank(self, captured: Location, value: object) -> bool:
        """Return whether an object that the loop has created holds the rank, which one old rank alone cannot show."""
        owner = self._graph[captured.owner]
        is_rank = type(value) is type(captured.part) is int and (captured.part, value) == (self._old_rank, self._rank)
        return is_rank and owner.first is None and owner.kind in (Kind.OBJECT, Kind.GENERATOR)

    def _length_of(self, location: Location) -> int:
        if not is_node(location.part):
            return 0
        node = self._graph[location.part[0]]
        if node.kind in (Kind.TENSOR, Kind.ARRAY):
            return next(iter(TensorNodeData(*node.data).shape), 0)
        return PickledNodeData(*node.data).rows if node.kind is Kind.PICKLED else length_of(self._graph, node)

    def _move_iterators(self, samples: Location, length: int) -> None:
        """Move the iterators over recomputed samples to the same fraction of them."""
        for node in self._graph:
            if node.kind is Kind.ITERATOR and node.items == [samples.part] and type(node.values[0]) is int:
                node.values = [max(1, node.values[0] * length // self._length_of(samples))]


def _selects_samples(value: object) -> bool:
    """Return whether a value may be a selection of samples. Floats that differ between ranks may be shards instead."""
    return locations.may_be_samples(value) and not locations.is_floating(next(iter(nested_items([value])), None))


def _differing_keys(own: dict[int, int], other: dict[int, int]) -> set[int]:
    return {key for key, value in own.items() if other.get(key, value) != value}
