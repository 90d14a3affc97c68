"""Read, serialize and assign the program's live variables by their locations."""

import functools
import math
import random
import sys
from collections.abc import Collection
from types import FrameType
from typing import Any

import torch
from torch.utils.data import IterableDataset

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.tensors import is_freed
from lmres.adapters.runtime.call_stack import is_user_module
from lmres.adapters.variables import compare, locations, views
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.locations import Location, find_locations
from lmres.adapters.variables.nodes import ATOMS, Graph, Kind, Part, is_node, reachable_nodes, same_value
from lmres.adapters.variables.scopes import GENERIC_MODULES, Scope, scopes
from lmres.adapters.variables.serialization import restore_objects, serialize_objects
from lmres.adapters.variables.tensors import SOURCE_FIELD, WHERE_FIELD, ValueSource
from lmres.autoresume.program.source import SourceLoop
from lmres.autoresume.resume.other_ranks.cross_rank import may_be_batch
from lmres.autoresume.snapshots.contents import ProgramContents

CYCLE = "itertools:cycle"
_MAX_DEPTH = 4


def global_generators() -> dict[str, object]:
    """Return the process-wide random generators. A scan treats them as variables with these names."""
    generators: dict[str, object] = {"rng:torch": torch.default_generator, "rng:python": random._inst}
    if "numpy" in sys.modules:
        generators["rng:numpy"] = sys.modules["numpy"].random.mtrand._rand
    if torch.cuda.is_initialized():
        generators["rng:cuda"] = torch.cuda.default_generators[torch.cuda.current_device()]
    return generators


def estimate_bytes(value: Any, depth: int = _MAX_DEPTH) -> float:
    """Estimate the size of a serialized value. It is infinite for one that cannot be serialized, such as a DTensor."""
    if isinstance(value, torch.Tensor):
        is_plain = type(value) is torch.Tensor and value.layout is torch.strided and not is_freed(value)
        return value.nbytes if is_plain and not value.is_meta else math.inf
    if not isinstance(value, (*views.CONTAINERS, tuple, frozenset)):
        is_leaf = type(value) in ATOMS or views.to_node(value).kind in (
            Kind.VALUE,
            Kind.STATE,
            Kind.ARRAY,
            Kind.PICKLED,
        )
        return getattr(value, "nbytes", 1) if is_leaf else math.inf
    items = value.values() if isinstance(value, dict) else value
    if set(map(type, items)) <= ATOMS:
        return len(value)
    return sum(estimate_bytes(item, depth - 1) for item in items) if depth else math.inf


def serialize(value: object) -> bytes:
    data, _ = serialize_objects({"value": value}, is_whole=True)
    return data


def is_first_item(graph: Graph, location: Location) -> bool:
    """Return whether a location is the position 0 in a list or a tuple, which a graph stores as None."""
    if location.part is not None or graph[location.owner].label != "builtins:iter":
        return False
    source = graph[location.owner].items[0]
    return is_node(source) and graph[source[0]].label != "range"


class VariableScan:
    """The program's variables at one moment. It keeps their values alive, so drop it before the program continues.

    Attributes:
        frame: The program's innermost frame.
        locations: The variables, by id. Those of iterable datasets are left out, because a heal rereads these.
            So are the items that an ``itertools.cycle`` has copied from a sequence.
    """

    def __init__(self, contents: ProgramContents, frame: FrameType) -> None:
        self.frame = frame
        self._scopes = scopes(frame)
        self._baseline = contents.baseline.graph
        self.walk = contents.walk(self._scopes | global_generators(), [])
        streams = {index for index, obj in enumerate(self.walk.objects) if issubclass(type(obj), IterableDataset)}
        found = find_locations(self.walk.graph)
        self.locations = {key: place for key, place in found.items() if streams.isdisjoint(place.owners)}
        cycles = set(map(self.cycle_of, self.locations)) - {None}
        for key in [key for key, place in self.locations.items() if not cycles.isdisjoint(place.owners)]:
            if self.cycle_of(key) is None:
                del self.locations[key]

    def cycle_of(self, variable: int) -> int | None:
        """Return the node of the ``itertools.cycle`` whose position in a sequence a variable is, if any."""
        location = self.locations[variable]
        is_position = location.route[-1] == "state" and len(location.owners) > 2
        labels = [self.walk.graph[owner].label for owner in location.owners[-2:]] if is_position else []
        return location.owners[-2] if labels == [CYCLE, "builtins:iter"] else None

    def value(self, variable: int) -> Any:
        location = self.locations[variable]
        return 0 if is_first_item(self.walk.graph, location) else locations.value_at(self.walk, location)

    @functools.cached_property
    def digests(self) -> dict[int, int]:
        return {variable: self._digest(location) for variable, location in self.locations.items()}

    def _digest(self, location: Location) -> int:
        value = locations.value_at(self.walk, location)
        if isinstance(value, torch.Tensor) and self.is_constant(location):  # its device need not be read again
            return locations.tensor_digest(value, self.walk.graph[location.part[0]].data[WHERE_FIELD])  # type: ignore[index]
        return locations.digest(value)

    def is_constant(self, location: Location) -> bool:
        """Return whether a location holds a tensor or an array that is unchanged since the setup."""
        if not is_node(location.part):
            return False
        node = self.walk.graph[location.part[0]]
        return node.kind in (Kind.TENSOR, Kind.ARRAY) and node.data[SOURCE_FIELD] == ValueSource.CONSTANT

    def holds_batch(self, variable: int) -> bool:
        """Return whether a variable holds a tensor or an array that may be a batch."""
        return any(may_be_batch(node) for _, node in reachable_nodes(self.walk.graph, self.locations[variable].part))

    def position(self, variable: int) -> int | None:
        """Return the value of an integer or the start of a range. None for any other value."""
        return locations.position_of(self.value(variable))

    def is_iterator_state(self, variable: int) -> bool:
        """Return whether a variable is the position of a built-in iterator, which cannot be assigned."""
        is_in_iterator = self.walk.graph[self.locations[variable].owner].kind is Kind.ITERATOR
        return is_in_iterator and self.position(variable) is not None

    def is_program_data(self, variable: int) -> bool:
        """Return whether a variable is held by running code, by the program's objects or by torch's datasets.

        Other libraries keep leftovers that look like samples, such as the last batch of an evaluation.
        """
        labels = (self.walk.graph[owner].label for owner in self.locations[variable].owners)
        modules = [label.partition(":")[0] for label in labels if ":" in label]
        innermost = next((module for module in reversed(modules) if module not in GENERIC_MODULES), None)
        return innermost is None or is_user_module(innermost) or innermost.startswith("torch.utils.data")

    def is_in_setup_object(self, location: Location) -> bool:
        return self.walk.graph[location.owner].first is not None

    def within_targets(self, loop: SourceLoop) -> set[int]:
        """Return the variables that hold a running loop's current item, or a part of it."""
        function = loop.statement.id
        scope = function.module if function.function == "<module>" else f"{function.module}:{function.function}"
        targets = {(scope, name) for name in loop.target_names}
        return {variable for variable, location in self.locations.items() if location.route[:2] in targets}

    def changed_since_setup(self) -> set[int]:
        """Return the variables that the training loop has created or changed so far."""
        graph = self.walk.graph
        initial = find_locations(self._baseline)
        return {
            variable
            for variable, location in self.locations.items()
            if variable not in initial or not self._equals_baseline(graph, location, initial[variable].part)
        }

    def _equals_baseline(self, graph: Graph, location: Location, baseline_part: Part) -> bool:
        if not compare.is_unchanged(graph, location.part, self._baseline, baseline_part):
            return False
        if not (is_node(location.part) and is_node(baseline_part)):
            return True
        node = graph[location.part[0]]
        initial = self._baseline[baseline_part[0]]
        if node.kind in (Kind.TENSOR, Kind.ARRAY):
            return self.is_constant(location)
        has_same_items = len(node.items) == len(initial.items) and all(
            is_node(item) or same_value(item, old) for item, old in zip(node.items, initial.items, strict=True)
        )
        return has_same_items and same_value(node.data, initial.data)

    def find_samples(self, excluded: Collection[int]) -> set[int]:
        """Return the variables whose values may select samples, and which the program may still read.

        Args:
            excluded: Variables that are known not to qualify.
        """
        samples = set()
        for variable, location in self.locations.items():
            if variable in excluded or not is_node(location.part):
                continue
            value = self.value(variable)
            is_dataset = self.is_constant(location) and locations.is_floating(value)
            is_candidate = locations.may_be_samples(value) and not is_dataset and self.is_program_data(variable)
            if is_candidate and not self._is_unused(location):
                samples.add(variable)
        return samples

    def _is_unused(self, location: Location) -> bool:
        """Return whether only a variable leads to a location, and is assigned before it is read again."""
        scope_name, name, *_ = location.route
        frame = self._scopes[str(scope_name)].frame
        if frame is None or name not in control_flow(frame.f_code).assigned_and_dead(frame.f_lasti)[1]:
            return False
        graph = self.walk.graph
        scope_node = graph[graph[0].parts()[scope_name][0]]
        index: int = scope_node.parts()[name][0]
        return self._reference_counts[index] == 1

    @functools.cached_property
    def _reference_counts(self) -> list[int]:
        counts = [0] * len(self.walk.graph)
        for node in self.walk.graph:
            for part in filter(is_node, (*node.values, *node.items)):
                counts[part[0]] += 1
        return counts

    def assign(self, variable: int, serialized: bytes) -> None:
        """Give a variable a serialized value. Raises ValueError if that is not possible.

        The value is written in place where that is safe, because iterators and other objects may refer to it.
        """
        location = self.locations[variable]
        owner = self.walk.objects[location.owner]
        live = self.value(variable)
        has_state = is_node(location.part) and self.walk.graph[location.part[0]].kind is Kind.STATE
        value = restore_objects(serialized, {"value": live if has_state else MISSING})["value"]
        if value is MISSING:
            raise ValueError(f"the value of {location.name} cannot be created")
        if value is live:
            return

        key = location.route[-1]
        is_writable = type(live) is type(value) and not self._is_borrowed(location)
        if is_writable and isinstance(value, views.CONTAINERS):
            view = views.to_node(value)
            views.set_items(live, view.keys, view.items)
        elif is_writable and _is_same_layout(live, value):
            live[...] = value
        elif isinstance(key, str):
            views.set_attribute(owner, key, value)
        elif isinstance(owner, (dict, list)):
            container: Any = owner
            container[key[0] if isinstance(key, tuple) else key] = value
        elif locations.digest(live) != locations.digest(value):
            raise ValueError(f"{location.name} cannot be assigned")

    def _is_borrowed(self, location: Location) -> bool:
        """Return whether a loop has assigned data from the setup to a variable, as in ``mine = shards[index]``."""
        owner = self.walk.graph[location.owner]
        is_loop_variable = type(self.walk.objects[location.owner]) is Scope and location.route[-1] in (owner.data or ())
        return is_loop_variable and is_node(location.part) and self.walk.graph[location.part[0]].first is not None


def _is_same_layout(live: Any, value: Any) -> bool:
    """Return whether a tensor or an array can take another's values without changing a third one."""
    if isinstance(live, torch.Tensor):
        owns_memory = live._base is None and not live.requires_grad
    else:
        owns_memory = getattr(live, "ndim", 0) > 0 and live.base is None
    return bool(owns_memory and live.shape == value.shape and live.dtype == value.dtype)
