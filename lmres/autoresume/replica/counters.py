"""The integers and iterator positions of a rank: how to compare them with another rank's, and how to record them.

Equal values do not show that two ranks share a counter, because each may wrap at its own length. So a counter is
compared together with its *bounds*. For one that differs, the ranks also compare its *progress* since its first value.
"""

import sys
from collections.abc import Collection, Iterable, Iterator
from types import FrameType

from lmres.adapters.loaders.passes import LoaderPass, LoaderTracker, get_loader_pass
from lmres.adapters.runtime.call_stack import is_user_module
from lmres.adapters.variables import locations
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX, Kind, PartKey, is_node
from lmres.adapters.variables.scopes import scopes
from lmres.autoresume.replica import wraps
from lmres.autoresume.replica.variable_records import Position
from lmres.autoresume.replica.variable_scan import CYCLE, VariableScan

LOADER_LENGTHS_ID = 0
"""The id under which the ranks compare the lengths of their ``Counters.free_passes``."""
MAX_RECORDED = 32
_MAX_DEPTH = 2
_LIMITING = ("builtins:zip", "itertools:islice")


def progress_id(counter: int) -> int:
    """Return the id under which the ranks compare a counter's progress."""
    return counter ^ 1


def encode_position(value: object) -> Position | None:
    """Return an integer or a range as plain data. None for any other value."""
    start = locations.position_of(value)
    if start is not None and type(value) is range and value.stop.bit_length() < 63:
        return start, value.stop, value.step
    return start if type(value) is int else None


class Counters:
    """The counters among a scan's variables.

    Attributes:
        values: The value of each counter, or the start of the range that an iterator has left.
        free_passes: The loader passes that each rank may wrap by itself.
    """

    def __init__(self, scan: VariableScan) -> None:
        self._scan = scan
        graph = scan.walk.graph
        self._graph = graph
        positions = ((variable, scan.position(variable)) for variable in scan.locations)
        self.values = {key: value for key, value in positions if value is not None and scan.is_program_data(key)}
        self._scopes = [part[0] for name, part in graph[0].parts().items() if name[0] != SYNTHETIC_PREFIX]
        self._wrapping_loop = wraps.find_wrapping_loop(scan.frame)
        self._wrapping_iterators = self._find_wrapping_iterators()
        self._loop_iterators = set(self._find_loop_iterators(self._scopes)) - self._wrapping_iterators

        free = (index for index, node in enumerate(graph) if node.kind is Kind.PASS)
        passes = (get_loader_pass(scan.walk.objects[index]) for index in free if index not in self._loop_iterators)
        self.free_passes = [each for each in passes if each is not None and each.length]

        places = [scan.locations[counter] for counter in self.values]
        names: set[PartKey] = {graph[owner].label for place in places for owner in place.owners}
        names.update(place.route[0] for place in places)
        self._wraps = wraps.bounds_in_modules(filter(is_user_module, {str(name).partition(":")[0] for name in names}))

    def _find_loop_iterators(self, holders: Iterable[int]) -> Iterator[int]:
        for holder in holders:
            for (index,) in filter(is_node, self._graph[holder].items):
                node = self._graph[index]
                if node.kind in (Kind.ITERATOR, Kind.PASS) and node.label != CYCLE:
                    yield index
                    yield from self._find_loop_iterators([index])

    def _find_wrapping_iterators(self) -> set[int]:
        """Return the iterators of the loop that each rank begins again by itself, unless something limits them."""
        if self._wrapping_loop is None:
            return set()
        frames = {index: getattr(self._scan.walk.objects[index], "frame", None) for index in self._scopes}
        items = [
            item for index in self._scopes if frames[index] is self._scan.frame for item in self._graph[index].items
        ]
        if not items or not is_node(items[-1]):
            return set()
        (outermost,) = items[-1]
        iterators = {outermost, *self._find_loop_iterators([outermost])}
        return set() if any(self._graph[index].label in _LIMITING for index in iterators) else iterators

    def is_in_wrapping_loop(self, counter: int) -> bool:
        """Return whether a counter belongs to the iterator of a loop that each rank begins again by itself."""
        return counter in self.values and self._scan.locations[counter].owner in self._wrapping_iterators

    def is_loop_position(self, counter: int) -> bool:
        """Return whether a counter belongs to the iterator of a running loop, which ends with those of its peers."""
        return self._scan.locations[counter].owner in self._loop_iterators

    def steering(self) -> set[int]:
        """Return the counters that may decide when a loop ends, or when another variable changes."""
        names = wraps.names_in_loop_conditions(self._scan.frame)
        names.update(*(bounds - {name} for name, bounds in self._wraps.items()))
        return {key for key in self.values if self._scan.is_iterator_state(key) or self._name(key) in names}

    def _name(self, counter: int) -> str:
        return self._scan.locations[counter].name.rpartition(".")[2]

    def bounds(self, volatile: Collection[int]) -> dict[int, int]:
        """Return a digest of the lengths and numbers at which each counter wraps, for the counters that have any."""
        scan = self._scan
        moving = {key for key in self.values if self._name(key) in self._wraps} | (scan.locations.keys() & volatile)
        excluded = {(scan.locations[key].owner, scan.locations[key].route[-1]) for key in moving}
        bounds: dict[int, object] = {}
        for counter in self.values:
            location = scan.locations[counter]
            if scan.is_iterator_state(counter) and not self.is_loop_position(counter):
                iterables = [scan.walk.objects[part[0]] for part in self._graph[location.owner].items if is_node(part)]
                measure = locations.digest if scan.cycle_of(counter) is not None else _length  # it copies its items
                bounds[counter] = list(map(measure, iterables))
            elif not scan.is_iterator_state(counter) and (names := self._wraps.get(self._name(counter))):
                bounds[counter] = sorted(self._sizes({*self._scopes, *location.owners}, names, excluded, _MAX_DEPTH))
        if self._wrapping_loop is not None:  # its count and its item wrap with its sequence
            positions = sorted(filter(self.is_in_wrapping_loop, self.values))
            passes = (get_loader_pass(scan.walk.objects[index]) for index in sorted(self._wrapping_iterators))
            lengths = [*map(bounds.get, positions), *(each.length for each in passes if each is not None)]
            bounds |= dict.fromkeys({*positions, *scan.within_targets(self._wrapping_loop)}, lengths)
        return {counter: locations.digest(ascii(bound)) for counter, bound in bounds.items()}

    def _sizes(
        self, owners: Iterable[int], names: Collection[str], excluded: Collection[tuple[int, PartKey]], depth: int
    ) -> Iterator[int]:
        """Yield the integers and lengths that these names lead to, and the lengths inside such an object."""
        for owner in owners:
            for key, part in self._graph[owner].parts().items():
                is_named = (key[0] if isinstance(key, tuple) else key) in names
                if (owner, key) in excluded or not (is_named or depth < _MAX_DEPTH):
                    continue
                if is_node(part):
                    yield _length(self._scan.walk.objects[part[0]])
                    node = self._graph[part[0]]
                    has_fields = node.names or node.keys or (node.kind is Kind.TUPLE and not is_named)
                    if depth and has_fields:
                        yield from self._sizes(part, names, excluded, depth - 1)
                elif is_named and type(part) is int:
                    yield part


def _length(value: object) -> int:
    return len(value[: sys.maxsize]) if type(value) is range else locations.element_count(value)


class CounterReader:
    """Reads a few counters and the positions of some loaders, at a small fraction of a scan's cost."""

    def __init__(self, scan: VariableScan, counters: Iterable[int], passes: Iterable[LoaderPass]) -> None:
        self._routes = [(counter, scan.locations[counter].route) for counter in counters][:MAX_RECORDED]
        self._loader_ids = {id(each.loader()) for each in passes}

    def read_positions(self, frame: FrameType) -> dict[int, Position]:
        roots = scopes(frame)
        values = ((counter, route[-1], locations.follow(roots, route)) for counter, route in self._routes)
        # The state of an iterator at its first item is None.
        positions = (
            (counter, 0 if key == "state" and value is None else encode_position(value))
            for counter, key, value in values
        )
        return {counter: position for counter, position in positions if position is not None}

    def read_batch_counts(self, tracker: LoaderTracker) -> dict[int, int]:
        passes = filter(None, map(get_loader_pass, tracker))
        return {each.length: each.delivered for each in passes if id(each.loader()) in self._loader_ids}
