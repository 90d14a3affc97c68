"""Track structural changes that the training loop makes to models and optimizers, and when they happen.

The *structure* determines which code runs. It consists of the classes of modules and their children, replaced
``forward`` methods, parameter groups, and the hooks of modules, parameters and optimizers. A restarted program can lack
a change even after all variables are restored, because a library may store it outside the object graph. Each snapshot
therefore lists the changes. If the list differs from the previous snapshot's, that snapshot's variables are kept too,
so that a resume can rerun the iterations between the two. Late objects (see ``late_objects``) are handled the same way.
So are CUDA graphs, which hold addresses of their process and must be recorded anew.
"""

import functools
import itertools
import weakref
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence

import torch

from lmres.adapters.capture.program import class_name, walk_modules
from lmres.adapters.schema.metadata import CUDA_GRAPH, LATE_OBJECT, ROOT_MODEL
from lmres.adapters.schema.packed import Packed
from lmres.adapters.schema.position import CallPath
from lmres.adapters.schema.structure import StructureChange, WarmupRange
from lmres.adapters.variables import late_hooks, nodes
from lmres.adapters.variables.names import LOGGING_PACKAGES, clear_class_cache, libraries_of
from lmres.adapters.variables.views import NAMED
from lmres.adapters.variables.walk import WalkResult
from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.program.late_objects import LateObjectFinder, can_be_built

MAX_WARMUP_RANGES = 8


class StructureTracker:
    """Detects structural changes in this process, and records the warm-up ranges that reproduce them."""

    def __init__(self, engine: ProgramEngine) -> None:
        self._last_snapshot: WarmupRange | None = None
        """The last snapshot that was taken or restored, at which the next warm-up range would start."""
        self._engine = engine
        self._late_objects = LateObjectFinder()
        self._initial_descriptions: weakref.WeakKeyDictionary[object, str] = weakref.WeakKeyDictionary()

    def end_setup(self) -> None:
        self._late_objects = LateObjectFinder()
        late_hooks.end_setup()

    def continue_from(self, restored: WarmupRange) -> None:
        """Start the next warm-up range at a restored snapshot."""
        self._last_snapshot = restored

    def describe_all(self, walk_result: WalkResult | None = None) -> list[StructureChange]:
        """Describe the initial and current structure of every module and optimizer.

        A component that the training loop added counts as changed if it is a root module or has hooks.

        Args:
            walk_result: The program's objects, used to find model wrappers that the loop has created but not yet
                called.
        """
        changes = []
        for name, component, is_recent in self._components(walk_result):
            description = _describe(component)
            initial = self._initial_descriptions.get(component)
            if initial is None:
                is_added = self._engine.attempts > 0 and (name == ROOT_MODEL or bool(_hook_features(component)))
                initial = "" if is_added else description
                self._initial_descriptions[component] = initial
            changes.append(StructureChange(name, initial if is_recent else description, description))
        return changes

    def _components(self, walk_result: WalkResult | None) -> Iterator[tuple[str, object, bool]]:
        """Yield (name, component, recently used) for each module and optimizer. Unused components may be garbage."""
        engine = self._engine
        models = [
            (root, last_used_step >= engine.steps - 1) for _, last_used_step, root in engine.objects.roots.entries()
        ]
        if walk_result is not None:
            for node, value in zip(walk_result.graph, walk_result.objects, strict=True):
                is_new_module = node.first is None and issubclass(type(value), torch.nn.Module)
                if is_new_module and any(child in self._initial_descriptions for child in value._modules.values()):
                    models.append((value, True))

        seen = set()
        for model, is_recent in models:
            if model in seen:
                continue
            for prefix, module in walk_modules(model):
                seen.add(module)
                name = f"the module '{prefix[:-1]}'" if prefix else ROOT_MODEL
                yield name, module, is_recent

        for _, last_used_step, optimizer in engine.objects.optimizers.entries():
            yield "the optimizer", optimizer, last_used_step >= engine.steps - 1

    def record_changes(
        self, walk_result: WalkResult, route: CallPath, graph: bytes, baseline: bytes, graph_steps: Collection[int]
    ) -> list[StructureChange]:
        """Return the structural changes for a new snapshot, and record a warm-up range if they are new.

        Args:
            walk_result: The program's objects.
            route: The snapshot's call path.
            graph: The snapshot's encoded object graph.
            baseline: The snapshot's encoded baseline.
            graph_steps: The number of steps before the recording of each CUDA graph that the program holds.
        """
        engine = self._engine
        previous = self._last_snapshot
        previous_changes = previous.changes if previous is not None else ()
        known = {change.result: change for change in previous_changes}
        # Prefer the previous snapshot's records, because a restore may have already applied those changes.
        current = (known.get(change.result, change) for change in self.describe_all(walk_result))
        changes = sorted({change for change in current if change.first != change.now})

        # A type stays listed after its objects are freed, so a type that comes and goes costs only one warm-up range.
        labels = self._late_objects.find_labels(walk_result).union(late_labels(previous_changes))
        changes += [StructureChange(LATE_OBJECT, "", label) for label in sorted(labels)]
        changes += [StructureChange(CUDA_GRAPH, "", str(step)) for step in sorted(graph_steps) if step]

        if previous is not None:
            has_iterations = previous.step < engine.steps and previous.route.running and route.running
            if has_iterations and not route.exit and changes != list(previous_changes):
                self._record_range(previous._replace(end_step=engine.steps, end=route), changes)
        self._last_snapshot = WarmupRange(engine.steps, route, graph, baseline, changes)
        return changes

    def _record_range(self, new_range: WarmupRange, changes: list[StructureChange]) -> None:
        """Append a warm-up range, or drop the obsolete ranges if the structure has reverted to an earlier state."""
        packed = self._engine.notes.warmup_ranges
        ranges = packed.unpack(list[WarmupRange]) if packed else []
        reverted = [index for index, old_range in enumerate(ranges) if list(old_range.changes) == changes]
        if reverted:
            ranges = ranges[: reverted[0]]
        else:
            ranges = _without_replaced_graphs([*ranges, new_range], changes)
            ranges = ranges[-MAX_WARMUP_RANGES - len(graph_steps_of(changes)) :]
        self._engine.notes.warmup_ranges = Packed.of(ranges) if ranges else None

    def differences(
        self, changes: Sequence[StructureChange], walk_result: WalkResult | None, *, has_new_settings: bool
    ) -> list[str]:
        """Return a message for each difference between this process's structure and a snapshot's.

        Args:
            changes: The structural changes that the snapshot lists.
            walk_result: The program's objects; see ``describe_all``.
            has_new_settings: Whether the program's settings have changed. A component may then differ from the start,
                so it is reported only if it still has its structure from before the change.
        """
        current = self.describe_all(walk_result)
        present = {change.result for change in current}
        expected = {change.result for change in changes}
        descriptions = {change.name: change.now for change in current}

        messages = []
        for change in changes:
            if change.name in (LATE_OBJECT, CUDA_GRAPH) or change.result in present:
                continue
            if not has_new_settings or (change.name, change.first) in present:
                messages.append(f"{change.name} was {change.now}, but is now {descriptions.get(change.name, 'absent')}")
        if messages or has_new_settings:
            return messages

        unexpected = [
            change for change in current if change.first not in ("", change.now) and change.result not in expected
        ]
        return [f"{change.name} unexpectedly became {change.now}" for change in unexpected]


def late_labels(changes: Sequence[StructureChange]) -> set[str]:
    """Return the qualified names of the late object types in ``changes``."""
    return {change.now for change in changes if change.name == LATE_OBJECT}


def graph_steps_of(changes: Sequence[StructureChange]) -> list[int]:
    """Return the number of steps before each recording of a CUDA graph that the first iteration does not repeat."""
    return [int(change.now) for change in changes if change.name == CUDA_GRAPH]


def _without_replaced_graphs(ranges: Sequence[WarmupRange], changes: Sequence[StructureChange]) -> list[WarmupRange]:
    """Drop the ranges that only replaced a CUDA graph with one that has been replaced since, according to ``changes``.

    A range that added a graph stays, because the steps before a later recording need some graph to replay.
    """
    graph_steps = graph_steps_of(changes)
    changes_at_starts = [*(step_range.changes for step_range in ranges), changes]
    outlines = [[change.name if change.name == CUDA_GRAPH else change for change in each] for each in changes_at_starts]
    return [
        step_range
        for step_range, (before, after) in zip(ranges, itertools.pairwise(outlines), strict=True)
        if before != after or any(step_range.step <= step <= step_range.end_step for step in graph_steps)
    ]


def lacks_objects(changes: Sequence[StructureChange], captured: nodes.Graph, current: nodes.Graph) -> bool:
    """Return whether the captured graph has a type of late object that this process neither has nor can build."""
    missing_labels = late_labels(changes).difference(node.label for node in current)
    clear_class_cache()
    libraries = libraries_of(node.label for node in current if node.first is not None and node.data != NAMED)
    return any(node.label in missing_labels and not can_be_built(node, libraries) for node in captured)


def holds_new_generator_expression(captured: nodes.Graph) -> bool:
    """Return whether a variable holds a generator expression that the loop has made, which only the loop can make."""
    parts = (part for node in captured if node.kind is nodes.Kind.SCOPE for part in node.values)
    held = (captured[part[0]] for part in parts if nodes.is_node(part))
    return any(node.first is None and node.label.endswith("<genexpr>") for node in held)


def _describe(component: torch.nn.Module | torch.optim.Optimizer) -> str:
    """Return the signature of a module's or an optimizer's structure. Its spelling is part of the stored format."""
    features = _hook_features(component)
    if isinstance(component, torch.nn.Module):
        features += _module_features(component)
    else:
        features.append(f"{len(component.param_groups)} groups")
    return _summarize(class_name(component), tuple(features))


@functools.lru_cache(maxsize=4096)  # a model has many modules, but few different ones
def _summarize(kind: str, features: tuple[str, ...]) -> str:
    """Join a class name and the features of an instance."""
    counts = Counter(features)
    summary = ", ".join(feature if count == 1 else f"{count} x {feature}" for feature, count in counts.items())
    if summary:
        return f"a {kind} ({summary})"
    return f"a {kind}"


def _hook_features(component: object) -> list[str]:
    """List the hooks of a module or an optimizer, and those of a module's own parameters."""
    attributes = vars(component)
    features = []
    for name, hook_kind in late_hooks.HOOK_TABLES.items():
        if attributes.get(name):
            features += [f"{hook_kind} {hook}" for hook in _hook_names(attributes[name])]

    if isinstance(component, torch.nn.Module):
        for parameter in component._parameters.values():
            for name in late_hooks.TENSOR_HOOK_TABLES:
                if hooks := getattr(parameter, name, None):
                    features += [f"gradient hook {hook}" for hook in _hook_names(hooks)]
    return features


def _module_features(module: torch.nn.Module) -> list[str]:
    features = []
    if module._modules:
        features += [f"child {class_name(child)}" for child in module._modules.values() if child is not None]

    attributes = vars(module)
    if "forward" in attributes:
        forward = attributes["forward"]
        is_replaced = getattr(forward, "__func__", None) is not getattr(type(module), "forward", None)
        if is_replaced and (name := _hook_name(forward)):
            features.append(f"forward {name}")
    if hasattr(attributes.get("reducer"), "get_backward_stats"):  # DDP fixes its parameter list at construction
        features.append(f"{len(attributes['reducer'].get_backward_stats())} averaged parameters")
    return features


def _hook_names(hooks: Mapping[int, object]) -> list[str]:
    """Return the names of hooks, grouped by name, each at most ``MAX_COPIES`` times."""
    names = list(filter(None, map(_hook_name, hooks.values())))
    return [name for name in dict.fromkeys(names) for _ in range(min(names.count(name), late_hooks.MAX_COPIES))]


def _hook_name(function: object) -> str:
    """Return the name of a hook, or an empty string if it belongs to lmres or to a logging package."""
    definition = late_hooks.definition_of(function)
    is_ignored = str(definition.__module__).partition(".")[0] in ("lmres", *LOGGING_PACKAGES)
    if is_ignored:
        return ""
    return str(getattr(definition, "__qualname__", "?"))
