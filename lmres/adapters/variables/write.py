"""Restores a captured object graph into the objects of a new process.

The restore is a three-way merge of the captured graph, the baseline of the captured process (the *old* baseline), and
the baseline of this process (the *new* baseline). A *location* is a variable, an attribute or an item.

1. Objects from the setup are updated in place. Matching the two baselines identifies the corresponding objects.
2. A location that the training loop never changed keeps its value from the new setup, so changed settings take effect.
3. An object that the loop created is restored into the live object at the same location, or is recreated without
   calling a constructor. Lists, dicts and tensors are recreated, because the live ones may be rows of a dataset. They
   are only filled in place if a warm-up iteration has attached them to a model, or if a CUDA graph may use them.
4. Built-in iterators are recreated. A generator is advanced to the captured ``yield`` and then gets its variables.
5. A library's object is rebuilt from its pickle (``write_pickled``), and a long container's items from their tables
   (``write_packed``).
6. Anything that cannot be restored, such as a withheld string, is left unchanged, and ``compare`` reports it.
"""

import contextlib
import copy
import enum
import functools
import inspect
import queue
import sys
import threading
import types
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.restore import OUT_OF_MEMORY_ERRORS
from lmres.adapters.capture.tensors import DTYPES
from lmres.adapters.runtime.call_stack import is_user_module
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.variables import compare, frames, itertools_state, names, queues, values, views, withheld
from lmres.adapters.variables.baseline import digest_of_array, digest_of_tensor, objects_in
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.counted import unwrap_proxy
from lmres.adapters.variables.nodes import (
    ATOMS,
    IMMUTABLE,
    MEMBER_PREFIXES,
    STREAM_FIELD,
    SYNTHETIC_PREFIX,
    Graph,
    GraphNode,
    Kind,
    Part,
    RecordList,
    decode,
    is_node,
    is_packed,
    is_summarized,
    same_value,
)
from lmres.adapters.variables.opaque import has_opaque_source
from lmres.adapters.variables.scopes import Scope
from lmres.adapters.variables.tensors import SHAPE_FIELD, SOURCE_FIELD, TensorNodeData, ValueSource
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.variables.write_packed import PackedWriter
from lmres.adapters.variables.write_pickled import PickledWriter
from lmres.adapters.variables.write_tensors import TensorWriter, restore_file
from lmres.errors import LmresError
from lmres.system.torch_support import explain_error

MAX_YIELDS = 8
"""Maximum number of times that a generator is advanced in order to reach the captured ``yield``."""
MAX_SWEEPS = 4
"""Maximum number of sweeps over the graph in one ``GraphWriter.write``.

Advancing an iterator runs program code, which may modify restored values. The graph is therefore written repeatedly
until no iterator needs to advance.
"""
_MAX_BATCH_DEPTH = 3
_BUILT_BY_PROGRAM = (torch.nn.Module, torch.optim.Optimizer, DataLoader)
_EAGER_ITERATORS = (":product", ":permutations", ":combinations", "_with_replacement")
"""Label suffixes of the iterators that consume their arguments on construction."""
_EVENT_LABEL = names.label_of(threading.Event)
PartRestorer = Callable[[str, object], Any]
"""Restores one attribute of a node, given the attribute's name and its live value."""


class TooShort(LmresError):
    """Raised when the program's outermost loop now ends before the captured iteration."""


@dataclass(kw_only=True)
class WriteRules:
    """Options for ``GraphWriter`` that account for differences between the captured process and this process.

    Attributes:
        renames: Maps old file and directory names to their replacements.
        changed_settings: The (saved, live) values of changed settings. Functions that the loop calls also keep the live
            value in their arguments.
        process_ids: The (saved, live) values that identify the two processes, such as their restart counts.
        forces_write: Called with a location's name, saved value and live value. Returns whether to restore the saved
            value even though the training loop never changed it.
        is_edited: Called like ``forces_write``. Returns whether the user is known to have made this change.
        skipped_nodes: The indices of the nodes that are not restored. Their locations keep the live objects.
        in_place: The objects that a warm-up iteration has attached to a model, by id. They are filled in place.
        static_nodes: The indices of the tensors that a CUDA graph may use. They are filled in place too.
        has_new_length: Whether the outermost loop keeps this process's end instead of the captured end.
        is_at_forward: Whether the program has already passed tensors to a forward pass.
        creates_library_object: Called with a node's index. Returns whether to create this object of a library even if
            the location has no live object of the same class.
        stand_in: Called with the index of a skipped node whose location does not exist. Returns a value or ``MISSING``.
        may_be_disabled: Whether a location may be empty because a changed setting has disabled a feature.
        expects_edits: Whether the program may have been edited, as in an update or a new job.
        has_same_settings: Whether no setting is known to have changed, so that an empty location is assumed to be
            filled by the first iteration.
        libraries: The packages whose functions may be restored, in addition to those of the new baseline's objects.
        move_pass: Restores the position of a data loader's iterator (see ``adapters.loaders``). Returns the iterator
            and whether it had to advance.
    """

    renames: Mapping[str, str] = field(default_factory=dict)
    changed_settings: Collection[tuple[object, object]] = ()
    process_ids: Collection[tuple[object, object]] = ()
    forces_write: Callable[[Any, Any, Any], bool] = lambda name, saved, live: False
    is_edited: Callable[[Any, Any, Any], bool] = lambda name, saved, live: False
    skipped_nodes: Collection[int] = ()
    in_place: Mapping[int, object] = field(default_factory=dict)
    static_nodes: Collection[int] = ()
    has_new_length: bool = False
    is_at_forward: bool = False
    creates_library_object: Callable[[int], bool] = lambda index: True
    stand_in: Callable[[int], object] = lambda index: MISSING
    may_be_disabled: bool = False
    expects_edits: bool = False
    has_same_settings: bool = False
    libraries: frozenset[str] = frozenset()
    move_pass: Callable[[GraphNode, Any, PartRestorer], tuple[Any, bool]] = lambda node, live, place: (live, False)


class _Depth(enum.IntEnum):
    """Selects which kinds of objects a write restores."""

    PLAIN = 0  # only plain variables
    OBJECTS = 1  # also objects and tensors, but not iterators, datasets or random generators
    ALL = 2


class _BaselineParts(NamedTuple):
    """The parts at one location in the old and new baselines."""

    old: Part = MISSING
    new: Part = MISSING


class _BaselineNodes(NamedTuple):
    """The nodes of one object in the old and new baselines. A field is None if that baseline lacks the object."""

    old: GraphNode | None = None
    new: GraphNode | None = None


_NOT_IN_BASELINES = _BaselineParts()


class _Baselines:
    """Compares the baselines of both processes, to match their objects and to detect changed settings.

    Args:
        graph: The captured graph.
        rules: The options of the restore.
        old: The baseline of the captured process, if available.
        new: The walk at the end of this process's setup, if available.
    """

    def __init__(self, graph: Graph, rules: WriteRules, old: Graph | None, new: WalkResult | None) -> None:
        self._graph = graph
        self._rules = rules
        self.old = old or []
        self.new: Graph = []
        self.objects: list[Any] = []
        """The live object of each node in the new baseline."""
        self._matches: dict[int, int] = {}
        if new is not None:
            self.new = list(new.graph)
            self.objects = new.objects
            if old:
                self._matches = compare.match_nodes(old, new.graph)

        self.ids = set(map(id, self.objects))
        self.reserved = {id(self.objects[match]) for match in map(self.find_match, graph) if match is not None}
        """The ids of the live objects that match a captured node, and so must not be reused for another node."""
        self._is_aligned = False

    @functools.cached_property
    def dataset_items(self) -> set[int]:
        """The ids of the objects inside long containers that were not captured.

        A live batch may consist of such objects, so restoring the captured batch into them would corrupt the dataset.
        """
        matches = (self.find_match(node) for node in self._graph if node.kind is Kind.LONG)
        return {id(item) for match in matches if match is not None for item in objects_in(self.objects[match])}

    def align_at_first_forward(self) -> None:
        """Remove the differences between the baselines that exist only because they were taken at different moments.

        The old baseline may be from the first forward pass, while the new baseline is from before the loop. A counter
        that is 1 in the former and 0 in the latter would look like a changed setting whenever a snapshot also has the
        value 1.
        """
        first_strings: list[str] = []  # the first iteration has created them, so the new baseline lacks them
        for index, match in self._matches.items():
            old_node = self.old[index]
            new_node = self.new[match]
            if not index or old_node.kind not in (Kind.OBJECT, Kind.SCOPE) or old_node.kind is not new_node.kind:
                continue
            if old_node.values == new_node.values and old_node.items == new_node.items:
                continue

            new_parts = new_node.parts()
            differing = {
                key: part
                for key, part in old_node.parts().items()
                if not is_node(part) and not same_value(part, new_parts.get(key, part))
            }
            if not differing:
                continue

            holder = self.objects[match]
            if old_node.kind is Kind.SCOPE:
                live = holder.variables()
            else:
                live = views.to_node(holder).parts()
            new_node = copy.copy(new_node)
            self.new[match] = new_node
            for key, part in differing.items():
                value = live.get(key, MISSING)
                if type(value) is str and part == withheld.placeholder_of(value):
                    first_strings.append(value)
                    new_node.set_parts([key], value)
                elif _is_same(part, value):
                    new_node.set_parts([key], part)
        if first_strings:
            withheld.reveal([self._graph, self.old], lambda: first_strings)
        self._is_aligned = True

    def find_match(self, node: GraphNode) -> int | None:
        """Return the new baseline's node index for a captured node, or None unless both setups created the object."""
        if node.first is None:
            return None
        return self._matches.get(node.first)

    def is_changed_setting(self, name: object, part: Part, live: object, baseline: _BaselineParts) -> bool:
        """Return whether the training loop never changed a location and the new setup gave it a different value.

        Args:
            name: The location's attribute name or item key.
            part: The captured part at the location.
            live: The current value at the location.
            baseline: The location's parts in both baselines.
        """
        if not compare.is_unchanged(self._graph, part, self.old, baseline.old):
            return False
        is_new_atom = type(live) in ATOMS and same_value(baseline.new, live) and not same_value(part, live)
        if is_new_atom and self._rules.is_edited(name, MISSING if is_node(part) else part, live):
            return True
        if live is None:
            if self._rules.has_same_settings and type(part) in (int, float):
                return False
            if is_node(part) and self._is_from_first_iteration(self._graph[part[0]]):
                return False

        # Without a warm-up iteration, the baselines cannot be aligned. The command is the same, so an integer that
        # still has an initial value here is a counter that the first iteration advances.
        is_initial = type(part) is type(live) is int and live in (0, -1) and (part, live) not in self._rules.process_ids
        if is_initial and self._rules.has_same_settings and not self._is_aligned:
            return False

        if not is_node(baseline.new):
            is_untouched = same_value(baseline.new, live)
        else:
            is_untouched = self.objects[baseline.new[0]] is live
            if is_node(part):
                saved_node = self._graph[part[0]]
                new_node = self.new[baseline.new[0]]
                is_other_value = saved_node.kind is Kind.VALUE and not same_value(saved_node.data, new_node.data)
                is_other_class = saved_node.label != new_node.label and saved_node.kind is not Kind.GENERATOR
                match = self.find_match(saved_node)
                is_other_tensor = compare.is_model_tensor(saved_node) and match not in (None, baseline.new[0])
                is_edited_list = is_other_tensor and self._rules.expects_edits
                return is_untouched and (is_other_value or is_other_class or is_edited_list)
        return is_untouched and not same_value(part, baseline.new) and not self._rules.forces_write(name, part, live)

    def has_new_size(self, node: GraphNode, baseline: _BaselineNodes) -> bool:
        """Return whether a changed setting has given a container different keys or a different length."""
        if baseline.old is None or baseline.new is None or Kind.LONG in (baseline.old.kind, baseline.new.kind):
            return False
        if baseline.new.kind is not baseline.old.kind:  # the loop replaced it before the first forward pass
            return False
        is_resized = list(node.item_keys()) == list(baseline.old.item_keys()) != list(baseline.new.item_keys())
        return is_resized and bool(baseline.new.items or not self._is_from_first_iteration(node))

    def lacks_constant(self, node: GraphNode, live: Any) -> bool:
        """Return whether this process lacks a tensor or array that was captured as a constant.

        This happens if the first iteration created the constant instead of the setup, as with a row in a shuffle
        buffer. The live object at that location may then hold different values.
        """
        if live is MISSING:
            return True
        if id(live) in self.ids:
            return False
        if node.kind is Kind.TENSOR:
            digest = digest_of_tensor(live)
        else:
            digest = digest_of_array(live)
        return bool(digest != TensorNodeData(*node.data).where)

    def _is_from_first_iteration(self, node: GraphNode) -> bool:
        """Return whether a node whose location is now empty appears to come from the first iteration.

        The old baseline was taken at the first forward pass, so it includes the buffers, numbers and random generators
        that the first iteration created before that point.
        """
        children: list[GraphNode] = []
        level = [node]
        for _ in range(_MAX_BATCH_DEPTH):  # a batch is often a tuple or a dict of tensors
            level = [self._graph[item[0]] for parent in level for item in parent.items if is_node(item)]
            children += level
        value_sources = [
            member.data[SOURCE_FIELD] for member in (node, *children) if member.kind in (Kind.TENSOR, Kind.ARRAY)
        ]
        has_numbers = node.kind is Kind.STATE or any(type(item) in (int, float) for item in node.items)
        if self._rules.has_same_settings and (value_sources or has_numbers):
            return True
        is_preallocated = bool(node.items) and all(item is None for item in node.items)
        return (ValueSource.STORED in value_sources or is_preallocated) and not self._rules.may_be_disabled


class GraphWriter:
    """Restores one captured object graph into this process.

    The graph can be written any number of times. The writer keeps all objects from the setup alive. Without baselines,
    every location is restored.

    Args:
        graph: The captured graph.
        tensors: Restores the graph's tensors and arrays.
        rules: The options of the restore.
        old_baseline: The baseline of the captured process.
        new_baseline: The walk at the end of this process's setup.

    Attributes:
        problems: The errors that were caught during the most recent write.
    """

    def __init__(
        self,
        graph: Graph,
        tensors: TensorWriter,
        rules: WriteRules,
        old_baseline: Graph | None = None,
        new_baseline: WalkResult | None = None,
    ) -> None:
        self._graph = graph
        self._tensors = tensors
        self._rules = rules
        self._baselines = _Baselines(graph, rules, old_baseline, new_baseline)
        self._has_placeholders = withheld.has_placeholders(graph)
        self._libraries = names.libraries_of(node.label for node in self._baselines.new if node.data != views.NAMED)
        self._libraries |= rules.libraries
        # The objects that earlier writes created or found, by node index.
        self._built: dict[int, Any] = {}
        self._model_tensors: dict[int, object] = {}
        self._pickled = PickledWriter(graph, self)
        self._packed = PackedWriter(graph, self, self._read_block)
        # The remaining attributes describe the current or most recent write.
        self._depth = _Depth.PLAIN
        self._sweep = 0
        self.problems: list[str] = []
        self.lost: set[int] = set()
        """The node indices of constants and pickles that could not be restored. Another walk would not reveal these."""
        self._restored: dict[int, object] = {}
        self._used_ids: set[int] = set()
        self._summarized_ids: set[int] = set()
        self._deferred: deque[Callable[[], None]] = deque()
        self._may_build = False  # whether models, optimizers and data loaders may be created
        self._has_moved = False  # whether advancing an iterator has run program code
        self._is_outermost = False  # whether the next loop keeps the length that it has in this process

    def write_early(self, roots: Mapping[str, object], *, is_deep: bool = True) -> dict[str, Any]:
        """Restore the values that a loop head may read, ahead of the full restore.

        This skips iterators, datasets and random generators. It also creates no models, optimizers or data loaders,
        because the program may be about to create them.

        Args:
            roots: The live scopes and other root objects, by name.
            is_deep: Whether to restore objects and tensors in addition to plain variables.

        Returns:
            The restored object for each root.
        """
        self._depth = _Depth.OBJECTS if is_deep else _Depth.PLAIN
        return self._write(roots)

    def write(self, roots: Mapping[str, object]) -> dict[str, Any]:
        """Restore the entire graph, and return the restored object for each root.

        Raises:
            TooShort: If the outermost loop now ends before the captured iteration.
        """
        self._depth = _Depth.ALL
        for sweep in range(MAX_SWEEPS):
            self._sweep = sweep
            restored = self._write(roots, has_run_program=sweep == 0 or self._has_moved)
            if sweep > 0 and not self._has_moved:
                break
            new_roots = {
                name: value for name, value in restored.items() if name[0] != SYNTHETIC_PREFIX and value is not MISSING
            }
            roots = {**roots, **new_roots}
        self._packed.forget_objects(has_run_program=True)
        return restored

    def write_optimizer_aliases(self, roots: Mapping[str, object], states: Mapping[Any, torch.Tensor]) -> None:
        """Write the graph again if any variable aliases optimizer state, as the result of ``state_dict()`` does.

        The state tensors only exist after the optimizers have been restored.

        Args:
            roots: The live scopes and other root objects, by name.
            states: The optimizers' state tensors, keyed by their ``TensorNodeData.where`` value.
        """
        aliases = {}
        for index, node in enumerate(self._graph):
            if node.kind is Kind.TENSOR:
                info = TensorNodeData(*node.data)
                if info.source == ValueSource.KEPT and info.where and tuple(info.where) in states:
                    aliases[index] = states[tuple(info.where)]
        if aliases:
            self._model_tensors |= aliases
            self._write(roots)

    def on_first_forward(self, walk: Callable[[], WalkResult]) -> None:
        """Align the baselines. Must be called when a warm-up iteration reaches the program's first forward pass.

        Args:
            walk: Builds the object graph of the live program.
        """
        self._baselines.align_at_first_forward()
        old = self._baselines.old
        if not any(node.kind is Kind.PICKLED for node in old):
            return
        live = walk()
        withheld.reveal([self._graph, old], lambda: withheld.strings_in(live.graph))
        for index, live_index in compare.match_nodes(old, live.graph).items():
            if old[index].kind is live.graph[live_index].kind is Kind.PICKLED:
                self._pickled.back_up(index, live.objects[live_index])

    def has_used(self, value: object) -> bool:
        """Return whether the most recent write used this object to restore a captured node."""
        return id(value) in self._used_ids

    def may_pack(self, container: object) -> bool:
        """Return False for a container whose items have nodes, and so must be compared one by one after the write."""
        return id(container) in self._summarized_ids or not self.has_used(container)

    def stored_objects(self) -> Iterator[object]:
        """Yield the objects to which the most recent write gave contents from the snapshot."""
        for index, value in self._restored.items():
            node = self._graph[index]
            is_stored = node.kind in (Kind.TENSOR, Kind.ARRAY) and node.data[SOURCE_FIELD] == ValueSource.STORED
            is_pickled = node.kind is Kind.PICKLED and node.data[STREAM_FIELD] is not None
            if is_stored or is_pickled or node.kind in (Kind.OBJECT, Kind.STATE):
                yield value

    def make(self, part: Part) -> Any:
        """Restore a single part that has no live counterpart, and return the object."""
        self._restored = {}
        self._packed.forget_objects(has_run_program=True)
        self._depth = max(self._depth, _Depth.OBJECTS)
        return self._restore_fully(part, MISSING)

    def restore_parts(self, parts: Iterable[tuple[Part, object]]) -> list[Any]:
        """Restore parts, each given with its live value, and fill them in ahead of the other deferred work."""
        waiting, self._deferred = self._deferred, deque()
        try:
            restored = [self._restore_part(part, live) for part, live in parts]
            self._run_deferred()
        finally:
            self._deferred = waiting
        return restored

    def defer(self, index: int, work: Callable[[], object]) -> None:
        """Fill in a node's object later in this sweep. If that fails, the node counts as lost."""

        def run() -> None:
            if self._run_guarded(work) is MISSING:
                self.lost.add(index)

        self._deferred.append(run)

    def _write(self, roots: Mapping[str, object], *, has_run_program: bool = True) -> dict[str, Any]:
        """Run one sweep over the graph at the current depth, and return the restored roots."""
        self._packed.forget_objects(has_run_program=has_run_program)
        self._restored = {}
        self._used_ids = set()
        self._summarized_ids = set()
        self._has_moved = False
        self.problems = []
        self.lost = set()
        names.clear_class_cache()

        old_roots = compare.root_parts(self._baselines.old)
        new_roots = compare.root_parts(self._baselines.new)
        restored = {}
        self._is_outermost = self._rules.has_new_length
        for is_extra_root in (False, True):
            self._may_build = self._depth is _Depth.ALL and not is_extra_root
            for name, part in self._graph[0].parts().items():
                if (name[0] == SYNTHETIC_PREFIX) is is_extra_root and (name in roots or is_extra_root):
                    setup_parts = _BaselineParts(old_roots.get(name, MISSING), new_roots.get(name, MISSING))
                    restored[name] = self._restore_part(part, roots.get(name, MISSING), setup_parts)
            self._run_deferred()
        return restored

    def _run_deferred(self) -> None:
        while self._deferred:
            self._run_guarded(self._deferred.popleft())

    def _run_guarded(self, work: Callable[[], object]) -> object:
        """Run one restore operation. On a non-fatal error, add it to ``problems`` and return ``MISSING``."""
        try:
            return work()
        except (TooShort, *OUT_OF_MEMORY_ERRORS):
            raise
        except Exception as error:  # raised by program code, or the graph does not match the program
            reraise_if_from_signal(error)
            self.problems.append(f"{explain_error(error):.200}")
            return MISSING

    # -- one part ------------------------------------------------------------------------------------------------------

    def _restore_unless_setting(
        self, name: object, part: Part, live: object, baseline: _BaselineParts, *, is_member: bool = False
    ) -> object:
        """Restore a part like ``_restore_part``, but keep the live value if it is a changed setting.

        Args:
            name: The location's attribute name or item key.
            part: The captured part at the location.
            live: The current value at the location, or ``MISSING``.
            baseline: The location's parts in both baselines.
            is_member: Whether the location is a parameter or buffer of a module.
        """
        if (
            live is not MISSING
            and baseline.new is not MISSING
            and self._baselines.is_changed_setting(name, part, live, baseline)
        ):
            return live
        return self._restore_part(part, live, baseline, is_member=is_member)

    def _restore_part(
        self, part: Part, live: object, baseline: _BaselineParts = _NOT_IN_BASELINES, *, is_member: bool = False
    ) -> object:
        """Restore the value of one location. The contents of an object may only be filled in by ``_run_deferred``.

        Args:
            part: The captured part at the location.
            live: The current value at the location, or ``MISSING``.
            baseline: The location's parts in both baselines.
            is_member: Whether the location is a parameter or buffer of a module.

        Returns:
            The value to store at the location, or ``MISSING`` if it cannot be restored.
        """
        if not is_node(part):
            if type(part) is not str:
                return part
            if withheld.is_withheld(part):
                return live if type(live) is str else MISSING
            return self._renamed(part)

        index = part[0]
        node = self._graph[index]
        live = unwrap_proxy(live)
        if self._depth is _Depth.PLAIN and node.kind not in IMMUTABLE:
            return live
        if index in self._rules.skipped_nodes:
            return self._rules.stand_in(index) if live is MISSING and not is_member else live
        if node.is_record and not self._changes_strings and id(live) not in self._rules.in_place:
            return self._restore_record(index, node)

        baselines = self._baselines
        old_node = compare.find_baseline_node(self._graph, part, baselines.old, baseline.old)
        if node.kind in IMMUTABLE:
            new_node = baselines.new[baseline.new[0]] if is_node(baseline.new) else None
            return self._run_guarded(lambda: self._restore_immutable(node, live, _BaselineNodes(old_node, new_node)))
        if compare.is_model_tensor(node):
            return self._restore_model_tensor(index, node, live, old_node, is_member=is_member)
        if index in self._restored:
            return self._restored[index]

        match = None
        if old_node is not None:
            match = self._find_target(node, old_node, live, baseline)
        if match is None:
            if node.kind is Kind.OBJECT and id(live) in baselines.dataset_items:
                live = MISSING
            is_free = id(live) not in self._used_ids and id(live) not in baselines.reserved
            target = live if is_free else MISSING
            template = live
            nodes = _BaselineNodes()
        else:
            target = baselines.objects[match]
            template = target
            nodes = _BaselineNodes(old_node, baselines.new[match])

        restored = self._run_guarded(lambda: self._restore_mutable(index, target, template, nodes, is_member))
        if restored is not MISSING:
            self._restored[index] = restored
            self._used_ids.add(id(restored))
        elif node.kind is Kind.PICKLED and node.data[STREAM_FIELD] is not None:
            self.lost.add(index)
        return restored

    def _restore_record(self, index: int, node: GraphNode) -> object:
        """Restore a plain list or dict of atoms. This is a fast path, because a log can contain very many of them."""
        if index not in self._restored:
            container = self._built.setdefault(index, [] if node.keys is None else {})
            self._restored[index] = container
            container.clear()
            if node.keys is None:
                container.extend(node.items)
            else:
                container.update(zip(node.keys, node.items, strict=True))
            self._used_ids.add(id(container))
        return self._restored[index]

    def _find_target(self, node: GraphNode, old_node: GraphNode, live: object, baseline: _BaselineParts) -> int | None:
        """Find the object from this process's setup into which a captured node should be restored.

        Args:
            node: The captured node.
            old_node: The same object's node in the old baseline.
            live: The current value at the node's location.
            baseline: The location's parts in both baselines.

        Returns:
            The index of the object's node in the new baseline, or None if there is no suitable object.
        """
        match = self._baselines.find_match(node)
        # The loop head may have created the live object. The old baseline contains such objects, because it was taken
        # at the first forward pass.
        is_new_here = baseline.old == [node.first] and id(live) not in self._baselines.ids
        if match is None or (is_new_here and _matching_node(live, node, with_parts=False) is not None):
            return None
        candidate = self._baselines.objects[match]
        if candidate is live or type(candidate) not in (dict, list) or node.kind is not Kind.OBJECT:
            return match
        # A container at a new location may merely have reused the id of a setup container that was freed. In this
        # process, that setup container may still be in use.
        has_other_keys = bool(node.keys and old_node.keys) and set(node.item_keys()).isdisjoint(old_node.item_keys())
        if self._depth is _Depth.ALL and not has_other_keys:
            return match
        return None

    @property
    def _changes_strings(self) -> bool:
        """Whether some strings cannot be written as they are stored, which rules out the fast paths."""
        return bool(self._rules.renames) or self._has_placeholders

    def _renamed(self, text: str) -> str:
        for old, new in self._rules.renames.items():
            if old in text and new not in text:
                return text.replace(old, new)
        return text

    def _renamed_record(self, record: Any) -> Any:
        if type(record) is tuple:
            return tuple(self._renamed(field) if type(field) is str else field for field in record)
        pairs = ((self._restore_part(key, MISSING), self._restore_part(item, MISSING)) for key, item in record.items())
        return {key: item for key, item in pairs if item is not MISSING}

    def _restore_immutable(self, node: GraphNode, live: Any, baseline: _BaselineNodes) -> object:
        """Restore a scope, value or tuple node. The live object is reused if it already matches."""
        if node.kind is Kind.SCOPE:
            self._deferred.append(lambda: self._fill_scope(node, live, baseline))
            return live
        view = _matching_node(live, node)
        if node.kind is Kind.VALUE:
            data = node.data
            if node.label in values.PATH_LABELS:
                data = self._renamed(data)
            if node.label != "Records" and withheld.is_withheld(data):
                return live if view else MISSING
            if view and same_value(view.data, data):
                return live
            return values.make_value(GraphNode(node.kind, node.label, data=data))

        if self._baselines.has_new_size(node, baseline) and view:
            return live
        _, items = self._restore_items(node, view, baseline)
        if view and len(items) == len(view.items) and all(map(_is_same, items, view.items)):
            return live
        self._run_deferred()  # fill the keywords first, because a partial copies them
        is_complete = len(items) == len(node.items) or node.label in (views.WEAK_REFERENCE, views.FINISHED_FUTURE)
        if is_complete:
            return views.create_from_items(node, items, live)
        return MISSING

    def _restore_mutable(
        self, index: int, live: object, template: object, baseline: _BaselineNodes, is_member: bool
    ) -> object:
        """Restore a mutable object according to its kind. Return the object, or ``MISSING``.

        Args:
            index: The index of the captured node.
            live: The object that may be updated in place, or ``MISSING``.
            template: An object whose attributes and items may be reused, even if the object itself may not.
            baseline: The object's nodes in both baselines.
            is_member: Whether the object is a parameter or buffer of a module.
        """
        node = self._graph[index]
        target = live if _matching_node(live, node, with_parts=False) is not None else MISSING
        match node.kind:
            case Kind.OBJECT if node.label == views.ARRAY:
                return self._restore_object_array(node, target, is_from_setup=baseline.old is not None)
            case Kind.OBJECT:
                return self._restore_object(index, target, template, baseline)
            case Kind.TENSOR | Kind.ARRAY:
                return self._restore_tensor(index, target, template, baseline, is_member)
            case Kind.PICKLED:
                self._restored[index] = MISSING  # a cycle cannot lead through an object that is still being created
                in_place = baseline.old is not None or id(target) in self._rules.in_place
                return self._pickled.restore(index, target, in_place=in_place and target is not MISSING)
            case Kind.INERT if node.label == _EVENT_LABEL and node.first is None and template is MISSING:
                event = threading.Event()  # the work that would set it has ended with the captured process
                event.set()
                return event
            case _ if self._depth is not _Depth.ALL:
                pass
            case Kind.STATE if (
                values.is_dataframe(node) and baseline.old is not None and baseline.old.data == node.data
            ):
                pass  # unchanged since the setup
            case Kind.STATE if not (
                self._sweep and node.label == values.SHARED_VALUE_LABEL
            ):  # restore a shared value only once, because data loader workers keep updating it
                return values.restore_state(node, target)
            case Kind.FILE:
                path, *_ = node.data
                return restore_file(node, self._renamed(path), live)
            case Kind.PASS:
                parts = node.parts()
                iterator, has_moved = self._rules.move_pass(
                    node, live, lambda name, old: self._restore_fully(parts[name], old)
                )
                self._has_moved |= has_moved
                if self._may_build or iterator is live:
                    return iterator
                return MISSING
            case Kind.GENERATOR if not has_opaque_source(self._graph, [index], self._rules.skipped_nodes):
                return self._restore_generator(index, live, baseline)
            case Kind.ITERATOR if not has_opaque_source(self._graph, [index], self._rules.skipped_nodes):
                return self._restore_iterator(index, template)
        return target

    def _restore_fully(self, part: Part, live: object) -> Any:
        """Restore a part and run the deferred work, so that the returned object is complete."""
        restored = self._restore_part(part, live)
        self._run_deferred()
        return restored

    # -- objects -------------------------------------------------------------------------------------------------------

    def _restore_object(self, index: int, live: object, template: object, baseline: _BaselineNodes) -> object:
        """Find or create the object for a ``Kind.OBJECT`` node, and defer filling it. Return it, or ``MISSING``.

        Args:
            index: The index of the captured node.
            live: The object that may be updated in place, or ``MISSING``.
            template: An object whose class, attributes and items may be reused for a new object.
            baseline: The object's nodes in both baselines.
        """
        node = self._graph[index]
        can_overwrite = self._built.get(index) is live or id(live) in self._rules.in_place
        if baseline.old is None and type(live) in views.CONTAINERS and not can_overwrite:
            live = MISSING

        if live is not MISSING:
            template = live
        elif node.data == views.NAMED:
            if _matching_node(template, node) is None:
                template = self._restore_function(node)
            live = template
        elif (
            not self._is_library_object(node)
            or self._rules.creates_library_object(index)
            or _matching_node(template, node) is not None
        ):
            live = views.create_empty(node, template)
            self._built[index] = live
            # The object may also hold functions from the libraries of its base classes.
            if names.libraries_of([node.label]) & self._libraries:
                self._libraries |= names.libraries_of(map(names.label_of, type(live).__mro__))
            if not self._may_build and isinstance(live, _BUILT_BY_PROGRAM):
                return MISSING

        if isinstance(live, queue.Queue) and not self._take_over_queue(index, live):
            return live
        cls = type(live)
        is_iterable = hasattr(cls, "__iter__") or hasattr(cls, "__next__")
        is_data_source = is_iterable and not issubclass(cls, (*views.CONTAINERS, torch.nn.Module, type))
        if live is not MISSING and (self._depth is _Depth.ALL or not is_data_source):
            self._deferred.append(lambda: self._fill(node, live, template, baseline))
            if is_summarized(self._graph, node):
                self._summarized_ids.add(id(live))
            if isinstance(live, views.CONTAINERS) and is_packed(self._graph, node):
                self._packed.defer_fill(index, live)
        return live

    def _take_over_queue(self, index: int, live: queue.Queue[object]) -> bool:
        """Return whether a queue may be filled. If a thread of this process uses it, its captured items are lost."""
        if not queues.is_channel(live):
            return True
        contents = self._graph[index].parts().get("queue")
        if self._depth is not _Depth.ALL or not (is_node(contents) and self._graph[contents[0]].items):
            return False
        if not queues.take_over(live):
            self.lost.add(index)
        return index not in self.lost

    def _restore_object_array(self, node: GraphNode, live: Any, *, is_from_setup: bool) -> object:
        """Find or create a NumPy array of Python objects, and defer filling it."""
        fits = live is not MISSING and live.dtype == object and list(live.shape) == node.data
        live_items = list(live.flat) if fits else [MISSING] * len(node.items)
        in_place = fits and live.flags.writeable and (is_from_setup or id(live) in self._rules.in_place)
        array = live if in_place else sys.modules["numpy"].empty(node.data, dtype=object)

        def fill() -> None:
            for position, (part, live_item) in enumerate(zip(node.items, live_items, strict=True)):
                item = self._restore_part(part, live_item)
                if item is not MISSING:
                    array[sys.modules["numpy"].unravel_index(position, node.data)] = item

        self._deferred.append(fill)
        return array

    def _is_library_object(self, node: GraphNode) -> bool:
        return not is_user_module(node.label.partition(":")[0]) and bool(names.libraries_of([node.label]))

    def _restore_function(self, node: GraphNode) -> object:
        function = names.find_callable(node.label, self._libraries)
        code = node.parts().get(views.CODE)
        has_same_code = code is None or (type(function) is types.FunctionType and names.label_of_code(function) == code)
        if has_same_code:
            return function
        return names.new_closure(node.label, str(code), self._libraries)

    def _fill(self, node: GraphNode, target: object, template: object, baseline: _BaselineNodes) -> None:
        """Restore the attributes and items of an object.

        Args:
            node: The captured node.
            target: The object to fill.
            template: The object that provides the live attributes and items. This is ``target`` unless ``target`` was
                newly created.
            baseline: The object's nodes in both baselines.
        """
        view = _matching_node(template, node)
        # The live object decides: its attributes are not its state, even if the snapshot has them.
        if view is not None and view.kind in (Kind.STATE, Kind.INERT):
            return
        self._fill_attributes(node, target, view, baseline, is_new=target is not template)
        if not isinstance(target, views.CONTAINERS) or is_packed(self._graph, node):
            return

        keys, items = self._restore_items(node, view, baseline)
        if items and type(items[0]) is values.Records:
            records = decode(items[0], RecordList)
            if self._changes_strings:
                records = [self._renamed_record(record) for record in records]
            items[:1] = records

        # A key's hash can depend on its attributes, which may have changed since the key was inserted.
        needs_rehash = False
        if isinstance(target, set):
            if any(map(is_node, node.items)):
                self._run_deferred()
                needs_rehash = not all(set.__contains__(target, item) for item in items)
        elif any(map(is_node, node.keys or ())):
            self._run_deferred()
            mapping: Any = target
            needs_rehash = not all(dict.__contains__(mapping, key) for key in keys or ())

        if not needs_rehash and view is not None and target is template:
            old_contents = [*(view.keys or ()), *view.items]
            new_contents = [*(keys or ()), *items]
            if len(old_contents) == len(new_contents) and all(map(_is_same, old_contents, new_contents)):
                return
        views.set_items(target, keys, items)

    def _fill_attributes(
        self, node: GraphNode, target: object, view: GraphNode | None, baseline: _BaselineNodes, *, is_new: bool = False
    ) -> None:
        """Restore the attributes of an object or scope, and delete object attributes that the loop had removed.

        Args:
            node: The captured node.
            target: The object or scope to fill.
            view: The view that provides the live attributes, if any.
            baseline: The object's nodes in both baselines.
            is_new: Whether ``target`` was newly created, so that every attribute must be set.
        """
        live_attributes = {}
        if view is not None:
            live_attributes = dict(zip(view.names, view.values, strict=True))
        old_parts = compare.parts_from_setup(node, baseline.old)
        new_parts = compare.parts_or_empty(baseline.new)
        is_called_by_loop = node.kind is Kind.SCOPE and baseline.old is None
        is_module = issubclass(type(target), torch.nn.Module)

        for name, part in zip(node.names, node.values, strict=True):
            live = live_attributes.get(name, MISSING)
            is_argument = is_called_by_loop and type(live) in ATOMS and name not in (node.data or ())
            if is_argument and (part, live) in self._rules.changed_settings:
                continue
            setup_parts = _BaselineParts(old_parts.get(name, MISSING), new_parts.get(name, MISSING))
            is_parameter_or_buffer = is_module and name[0] in ".:"
            value = self._restore_unless_setting(name, part, live, setup_parts, is_member=is_parameter_or_buffer)
            if value is not MISSING and name[0] != SYNTHETIC_PREFIX and (is_new or not _is_same(value, live)):
                views.set_attribute(target, name, value)

        if node.kind is Kind.OBJECT and self._depth is _Depth.ALL and not is_new:
            for name in sorted(live_attributes.keys() - set(node.names), reverse=True):
                if name in old_parts or (is_module and baseline.old is None and name[0] in MEMBER_PREFIXES):
                    views.set_attribute(target, name, MISSING)

    def _restore_items(
        self, node: GraphNode, view: GraphNode | None, baseline: _BaselineNodes
    ) -> tuple[list[object] | None, list[Any]]:
        """Return the restored keys and items of a container, omitting entries that cannot be restored."""
        is_from_loop = baseline.old is None or bool(node.items and not baseline.old.items)
        if is_from_loop and node.keys is None and not self._changes_strings and list not in map(type, node.items):
            return None, list(node.items)

        live_items = {}
        live_keys = []
        if view is not None:
            live_items = dict(zip(view.item_keys(), view.items, strict=True))
            live_keys = list(view.keys or ())
        old_parts = compare.parts_or_empty(baseline.old)
        new_parts = compare.parts_or_empty(baseline.new)

        # In a sequence that the loop modifies, such as a shuffle buffer, an item may have its first value by chance.
        is_modified_sequence = node.keys is None and not all(
            compare.is_unchanged(self._graph, part, self._baselines.old, old_parts.get(key, MISSING))
            for key, part in zip(node.item_keys(), node.items, strict=True)
        )

        entries = {}
        for position, (part_key, part) in enumerate(zip(node.item_keys(), node.items, strict=True)):
            live = live_items.get(part_key, MISSING)
            setup_parts = _BaselineParts(old_parts.get(part_key, MISSING), new_parts.get(part_key, MISSING))
            if node.label in compare.SETS and is_node(part) and self._graph[part[0]].kind not in IMMUTABLE:
                item = self._restore_part(part, live)  # another member at its position is no changed setting
            elif is_modified_sequence and type(live) in ATOMS and not self._is_new_setting(part_key, part, live):
                item = self._restore_part(part, live, setup_parts)
            else:
                item = self._restore_unless_setting(part_key, part, live, setup_parts)
            if item is MISSING:
                item = live
            key = None
            if node.keys is not None:
                live_key = live_keys[position] if position < len(live_keys) else MISSING
                key = self._restore_part(node.keys[position], live_key)
            if key is not MISSING and item is not MISSING:
                entries[part_key] = key, item

        if (
            view is not None
            and self._baselines.has_new_size(node, baseline)
            and not self._is_resized_by_checkpoint(baseline)
        ):
            keys = view.keys or [None] * len(view.items)
            live_entries = zip(view.item_keys(), keys, view.items, strict=True)
            entries = {part_key: entries.get(part_key, (key, item)) for part_key, key, item in live_entries}

        items = [item for _, item in entries.values()]
        if view is not None and node.label in compare.SETS:
            # Inert members cannot be identified, and a set's order differs between processes. Keep the live ones.
            live_inert = list(filter(_is_inert, view.items))
            if len(live_inert) == sum(is_node(part) and self._graph[part[0]].kind is Kind.INERT for part in node.items):
                items = [*(item for item in items if not _is_inert(item)), *live_inert]
        if node.keys is None:
            return None, items
        return [key for key, _ in entries.values()], items

    def _is_new_setting(self, key: object, part: Part, live: object) -> bool:
        """Return whether a plain item is known to differ because of the user or of this process."""
        return (part, live) in self._rules.changed_settings or self._rules.is_edited(key, part, live)

    def _is_resized_by_checkpoint(self, baseline: _BaselineNodes) -> bool:
        """Return whether a container owes its new size to a user checkpoint rather than to a changed setting."""
        if not self._rules.forces_write("", None, None):
            return False
        old, new = (_plain_entries(node) for node in baseline)
        return not self._rules.is_edited("", old, new)

    def _read_block(self, index: int) -> object:
        if index in self._rules.skipped_nodes:
            return self._rules.stand_in(index)
        return self._tensors.stored_values(TensorNodeData(*self._graph[index].data))

    # -- tensors -------------------------------------------------------------------------------------------------------

    def _restore_model_tensor(
        self, index: int, node: GraphNode, live: object, old_node: GraphNode | None, *, is_member: bool
    ) -> object:
        """Find the live tensor for a node whose values are restored with the model. Return it, or ``MISSING``.

        A tensor's location in its module identifies it most reliably, because a variable may currently refer to a
        different element of a parameter list.

        Args:
            index: The index of the captured node.
            node: The captured node.
            live: The current value at the node's location.
            old_node: The tensor's node in the old baseline, if any.
            is_member: Whether the location is a parameter or buffer of a module.
        """
        match = self._baselines.find_match(node)
        if is_member:
            if not isinstance(live, torch.Tensor):
                live = self._model_tensors.get(index, MISSING)
            live = self._tensors.model_tensor(node, live, may_build=self._may_build and match is None)
            if live is not MISSING:
                self._model_tensors[index] = live
        if index in self._model_tensors:
            live = self._model_tensors[index]
        elif match is not None:
            live = self._baselines.objects[match]
        if not isinstance(live, torch.Tensor):
            return MISSING

        info = TensorNodeData(*node.data)
        is_setting = False
        if old_node is not None and not info.is_parameter and info.dtype != TensorNodeData(*old_node.data).dtype:
            live.data = live.data.to(DTYPES[info.dtype])  # the first forward pass had converted this buffer
        if old_node is not None and match is not None and TensorNodeData(*old_node.data).grad == info.grad:
            is_setting = info.grad != TensorNodeData(*self._baselines.new[match].data).grad
        if info.is_parameter and live.is_leaf and live.requires_grad != bool(info.grad) and not is_setting:
            live.requires_grad_(bool(info.grad))
        return live

    def _restore_tensor(
        self, index: int, live: Any, template: object, baseline: _BaselineNodes, is_member: bool
    ) -> object:
        """Restore a tensor or array that is not captured with a model. Return it, or ``MISSING``.

        Args:
            index: The index of the captured node.
            live: The tensor or array that may be updated in place, or ``MISSING``.
            template: An object whose device is used for a new CUDA tensor.
            baseline: The tensor's nodes in both baselines.
            is_member: Whether the tensor is a parameter or buffer of a module.
        """
        node = self._graph[index]
        baselines = self._baselines
        info = TensorNodeData(*node.data)
        is_from_setup = baseline.old is not None and live is not MISSING
        is_constant = info.source == ValueSource.CONSTANT
        if is_constant and node.first is not None and baselines.old and baselines.lacks_constant(node, live):
            tensor = self._tensors.restore_constant(baselines.old[node.first])
            if tensor is not MISSING or live is MISSING:
                return tensor
            self.lost.add(index)
        is_static = index in self._rules.static_nodes and live is not MISSING and list(live.shape) == info.shape
        if is_constant or (info.source == ValueSource.VIEW and (is_from_setup or is_static)):
            return live

        if self._tensors.keeps(node, template):
            return template

        rebinds = self._rules.is_at_forward and live is not MISSING and id(live) not in baselines.ids
        if info.source == ValueSource.VIEW:
            base = self._rules.in_place.get(id(getattr(live, "_base", None)), MISSING)
            tensor = self._tensors.restore_view(node, self._restore_part(node.items[0], base))
            if rebinds and tensor is not MISSING:
                live.data = tensor
                tensor = live
            return tensor

        keeps_shape = False
        if is_from_setup and baseline.old is not None and baseline.new is not None and baseline.new.data is not None:
            keeps_shape = baseline.old.data[SHAPE_FIELD] == info.shape != baseline.new.data[SHAPE_FIELD]
        if node.kind is Kind.ARRAY:
            in_place = is_from_setup or id(live) in self._rules.in_place
            return self._tensors.restore_array(node, live, in_place=in_place, keeps_shape=keeps_shape)

        is_from_warmup = id(live) in self._rules.in_place and not info.grad
        in_place = live is not MISSING and (
            is_from_setup or is_member or info.is_parameter or is_from_warmup or is_static
        )
        target = live if in_place or rebinds or info.is_sharded else template
        # The operations of a subclass may need its attributes, which a new tensor gets only afterwards.
        context = torch._C.DisableTorchFunctionSubclass() if info.subclass else contextlib.nullcontext()
        with context:
            tensor = self._tensors.restore_tensor(
                index, node, target, in_place=in_place, keeps_shape=keeps_shape, rebinds=rebinds
            )
        if info.subclass:
            attributes = {
                name: self._restore_part(part, MISSING) for name, part in zip(node.names, node.values, strict=True)
            }
            vars(tensor).update({name: value for name, value in attributes.items() if value is not MISSING})
        if info.is_parameter and tensor is not MISSING:
            tensor.requires_grad_(bool(info.grad))
        return tensor

    # -- frames and iterators ------------------------------------------------------------------------------------------

    def _fill_scope(self, node: GraphNode, scope: Scope, baseline: _BaselineNodes, *, with_loops: bool = True) -> None:
        """Restore the variables and loop iterators of a scope or generator.

        Args:
            node: The captured node.
            scope: The live scope.
            baseline: The scope's nodes in both baselines.
            with_loops: Whether a full write also replaces the iterators of the running loops.
        """
        variables = scope.variables()
        view = GraphNode(node.kind, "", list(variables), list(variables.values()))
        with self._keeping_length(node.kind is Kind.SCOPE):
            self._fill_attributes(node, scope, view, baseline)
        frame = scope.frame
        if frame is None or not (self._depth is _Depth.ALL and with_loops and frames.has_known_layout()):
            return

        flow = control_flow(frame.f_code)
        assigned, unread = flow.assigned_and_dead(frame.f_lasti)
        for name, value in variables.items():  # free the warm-up batch, to make room for the captured batch
            is_stale = name in assigned and name in unread and name not in node.names
            if is_stale and issubclass(type(value), torch.Tensor) and value.is_cuda:
                scope.assign(name, None)
        frames.release_overwritten(frame)

        slots = flow.iterator_slots(frames.offset(frame))
        if len(slots) != len(node.items):
            return
        opname = flow.instructions[flow.index(frame.f_lasti)].opname
        if node.kind is Kind.SCOPE and opname in ("FOR_ITER", "SEND") and not frames.is_overridden(frame):
            slots = slots[:-1]  # the running instruction is using the innermost iterator
        for slot, part in zip(slots, node.items, strict=False):
            live = frames.read_stack(frame, slot)
            if hasattr(type(live), "__next__"):
                is_entered_once = node.kind is Kind.SCOPE or flow.is_entered_once(frame.f_lasti, slot)
                with self._keeping_length(is_entered_once):
                    iterator = self._restore_fully(part, live)
                if hasattr(type(iterator), "__next__"):
                    frames.write_stack(frame, slot, iterator)
            if node.kind is Kind.SCOPE:
                self._is_outermost = False

    @contextlib.contextmanager
    def _keeping_length(self, may_keep: bool) -> Iterator[None]:
        """Unless ``may_keep``, give the ranges in this block their captured ends: a stream creates them anew."""
        was_outermost = self._is_outermost
        self._is_outermost &= may_keep
        try:
            yield
        finally:
            if not may_keep:
                self._is_outermost = was_outermost

    def _restore_iterator(self, index: int, template: object) -> object:
        """Recreate a built-in iterator at its captured position, or return ``MISSING``."""
        node = self._graph[index]
        view = _matching_node(template, node)
        _, arguments = self._restore_items(node, view, _BaselineNodes())
        live_state = view.values[0] if view is not None else MISSING
        with self._keeping_length(False):  # the current source of a chain or a cycle
            state = self._restore_part(node.values[0], live_state)

        if self._is_outermost and view and arguments and type(arguments[0]) is type(view.items[0]) is range:
            remaining = arguments[0]
            stop = view.items[0].stop
            current = remaining.start - remaining.step
            if not range(current, stop, remaining.step):
                raise TooShort(
                    f"its outermost loop was at {current}, but now stops at {stop}. The position in the data is kept as"
                    " an epoch and a batch, so larger data leaves too few epochs if their number follows from a number"
                    f" of steps. Let the loop include {current}, or start a new run from an exported checkpoint"
                )
            arguments[0] = range(remaining.start, stop, remaining.step)

        if len(arguments) != len(node.items) or state is MISSING:
            return MISSING
        if node.label.endswith(_EAGER_ITERATORS) and any(hasattr(type(argument), "__next__") for argument in arguments):
            return MISSING
        self._run_deferred()  # fill the lists first, because a list iterator clamps its position to the length
        if index in self._restored:  # an object that was filled just now holds this iterator too
            return self._restored[index]
        iterator = views.ITERATORS[node.label](*arguments)
        if state is not None:
            itertools_state.set_state(iterator, state)
        return iterator

    def _restore_generator(self, index: int, live: Any, baseline: _BaselineNodes) -> object:
        """Bring the live generator, or else a new generator, to the captured state. Return it, or ``MISSING``."""
        node = self._graph[index]
        if node.data == views.EXHAUSTED:
            if type(live) is not types.GeneratorType:
                live = (_ for _ in ())
            live.close()
            return live

        is_same_function = _matching_node(live, node, with_parts=False) is not None
        if is_same_function and (node.data or not views.yield_number(live)):
            self._restored[index] = live
            if self._run_to_yield(node, live, baseline):
                return live

        generator = _new_generator(node.label, self._libraries)
        if generator is MISSING and is_same_function:  # in Python 3.10, the label of a method lacks its class
            module, _, _ = node.label.partition(":")
            generator = _new_generator(f"{module}:{live.__qualname__}", self._libraries)
        self._restored[index] = generator
        if generator is not MISSING and self._run_to_yield(node, generator, baseline):
            return generator
        del self._restored[index]
        return MISSING

    def _run_to_yield(self, node: GraphNode, generator: Any, baseline: _BaselineNodes) -> bool:
        """Advance a generator to the captured ``yield`` and restore its variables. Return whether that succeeded."""
        for _ in range(MAX_YIELDS):
            current_yield = views.yield_number(generator)
            frame = generator.gi_frame
            if current_yield == views.EXHAUSTED:
                return False
            # A new generator needs only its arguments. Its code creates the rest, such as closures over its variables.
            filled = node if current_yield or not node.data else _with_names(node, Scope(frame).variables())
            self._fill_scope(filled, Scope(frame), baseline, with_loops=current_yield == node.data)
            if current_yield == node.data:
                return True

            self._run_deferred()
            flow = control_flow(frame.f_code)
            if node.data > len(flow.yield_offsets):
                return False
            if current_yield:  # end the running loops that do not contain the target
                target_offset = flow.yield_offsets[node.data - 1] - 2
                shared = flow.shared_loops(frame.f_lasti, target_offset)
                for slot in flow.iterator_slots(frame.f_lasti)[shared:]:
                    frames.write_stack(frame, slot, iter(()))
            self._has_moved = True
            next(generator, None)
        return False


def _with_names(node: GraphNode, kept: Collection[str]) -> GraphNode:
    """Return a copy of a node that has only these attributes."""
    attributes = {name: part for name, part in zip(node.names, node.values, strict=True) if name in kept}
    reduced = copy.copy(node)
    reduced.names = list(attributes)
    reduced.values = list(attributes.values())
    return reduced


def _plain_entries(node: GraphNode | None) -> set[object]:
    """Return the plain keys of a mapping, or the plain items of another container."""
    if node is None:
        return set()
    return {part for part in node.keys or node.items if not is_node(part)}


def _new_generator(label: str, libraries: Collection[str]) -> object:
    """Create an unstarted generator from the function with this label, or return ``MISSING``.

    All arguments are None at first, and are later restored like the generator's other variables.
    """
    if label.startswith("torch."):
        function = names.find(label)
    else:
        function = names.find_callable(label, libraries)
    if type(function) is not types.FunctionType:
        return MISSING
    function = inspect.unwrap(function)
    if not inspect.isgeneratorfunction(function):
        return MISSING

    code = function.__code__
    args = [None] * code.co_argcount
    kwargs = dict.fromkeys(code.co_varnames[code.co_argcount : code.co_argcount + code.co_kwonlyargcount])
    return function(*args, **kwargs)


def _matching_node(live: object, node: GraphNode, *, with_parts: bool = True) -> GraphNode | None:
    """Return the view of a live object if it has the same class as a captured node, or else None.

    If ``with_parts`` is False, ``node`` itself may be returned to avoid building the view.
    """
    if live is MISSING or (type(live) in ATOMS and node.label not in ("str", "builtins:str")):
        return None
    if not with_parts and node.label == names.label_of(type(live)) and node.data != views.NAMED:
        return node
    view = views.to_node(live)
    if view.label == node.label and (view.data == views.NAMED) is (node.data == views.NAMED):
        return view
    return None


def _is_inert(value: object) -> bool:
    return type(value) not in ATOMS and views.to_node(value).kind is Kind.INERT


def _is_same(a: object, b: object) -> bool:
    return unwrap_proxy(a) is unwrap_proxy(b) or (type(a) in ATOMS and same_value(a, b))
