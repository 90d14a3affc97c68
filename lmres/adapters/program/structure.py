"""Know what a loop has changed in the structure of its training, and in which rounds.

The *structure* is what decides which code runs: the classes of the modules and their children, replaced forwards, the
hooks of modules, parameters and optimizers, and the parameter groups. A new process can lack a change although all
variables are restored, since a library may keep it where no walk looks. So each snapshot lists the changes. If they are
others than in the snapshot before, that one's variables are kept too: a new process can run the rounds in between.
The same holds for the ``late_objects``.
"""

import base64
import weakref
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import torch

from lmres.adapters.capture.program import class_name, walk_modules
from lmres.adapters.program.call_path import CallPath
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.program.late_objects import LateObjectFinder, can_be_built
from lmres.adapters.variables import late_hooks, nodes
from lmres.adapters.variables.names import LOGGING_PACKAGES, clear_class_cache, libraries_of
from lmres.adapters.variables.views import NAMED
from lmres.adapters.variables.walk import WalkResult

WARMUP_RANGES_KEY = "rounds that have changed the structure"
"""A key of ``learned``."""
MAX_WARMUP_RANGES = 8
LATE_OBJECT = "an object of the loop"
"""The name of each change that stands for one kind of ``late_objects``."""


class StructureChange(NamedTuple):
    """A module or an optimizer, described as it was first seen and as it is."""

    name: str
    first: str
    now: str

    @property
    def result(self) -> tuple[str, str]:
        """The part as it is, whatever it was before."""
        return self.name, self.now


class WarmupRange(NamedTuple):
    """The rounds from the snapshot of ``step`` to that of ``end_step``, in which the structure has changed.

    ``route``, ``graph``, ``first``, ``changes``: of the earlier snapshot. ``end``: the route of the later one."""

    step: int
    route: CallPath
    graph: bytes
    first: bytes
    changes: Sequence[StructureChange]
    end_step: int = 0
    end: CallPath | None = None


def pack(ranges: Sequence[WarmupRange]) -> str:
    if not ranges:
        return ""
    return base64.b64encode(zlib.compress(nodes.encode(ranges), 1)).decode()


def unpack(text: str) -> list[WarmupRange]:
    if not text:
        return []
    return nodes.decode(zlib.decompress(base64.b64decode(text)), list[WarmupRange])


class StructureTracker:
    """Follows the structure of one process."""

    def __init__(self, engine: ProgramEngine) -> None:
        self._last_snapshot: WarmupRange | None = None
        """The beginning of the next stretch: the last snapshot that was taken or restored."""
        self._engine = engine
        self._late_objects = LateObjectFinder()
        self._initial_descriptions: weakref.WeakKeyDictionary[object, str] = weakref.WeakKeyDictionary()

    def end_setup(self) -> None:
        self._late_objects = LateObjectFinder()
        late_hooks.end_setup()

    def continue_from(self, restored: WarmupRange) -> None:
        """Let the next stretch begin at a restored snapshot."""
        self._last_snapshot = restored

    def describe_all(self, walk_result: WalkResult | None = None) -> list[StructureChange]:
        """Describe all parts. What a loop has added counts as changed if it is a whole model, or has hooks.
        ``walked`` shows the wrappers that the loop has put around a model, and has not called yet."""
        changes = []
        for name, component, is_recent in self._components(walk_result):
            description = _describe(component)
            if component not in self._initial_descriptions:
                is_added = self._engine.attempts > 0 and (
                    name == "the model" or " hook " in description.replace("-", " ")
                )
                self._initial_descriptions[component] = "" if is_added else description
            initial = self._initial_descriptions[component] if is_recent else description
            changes.append(StructureChange(name, initial, description))
        return changes

    def _components(self, walk_result: WalkResult | None) -> Iterator[tuple[str, object, bool]]:
        """Yield each part with its name, and whether it is in use. The others may be garbage."""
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
                name = f"the module '{prefix[:-1]}'" if prefix else "the model"
                yield name, module, is_recent

        for _, last_used_step, optimizer in engine.objects.optimizers.entries():
            yield "the optimizer", optimizer, last_used_step >= engine.steps - 1

    def record_changes(
        self, walk_result: WalkResult, route: CallPath, graph: bytes, baseline: bytes
    ) -> list[StructureChange]:
        """Return the changes for a snapshot with this route and these graphs. Keep the stretch that has led to them."""
        engine = self._engine
        previous = self._last_snapshot
        previous_changes = previous.changes if previous is not None else ()
        known = {change.result: change for change in previous_changes}
        # a restore may have made them
        current = sorted({known.get(change.result, change) for change in self.describe_all(walk_result)})
        changes = [change for change in current if change.first != change.now]

        # A kind of object stays in the list after it has gone, so one that comes and goes costs a single stretch.
        labels = self._late_objects.find_labels(walk_result).union(late_labels(previous_changes))
        changes += [StructureChange(LATE_OBJECT, "", label) for label in sorted(labels)]

        if previous is not None:
            has_iterations = previous.step < engine.steps and previous.route.running and route.running
            if has_iterations and not route.exit and changes != list(previous_changes):
                self._record_range(previous._replace(end_step=engine.steps, end=route), changes)
        self._last_snapshot = WarmupRange(engine.steps, route, graph, baseline, changes)
        return changes

    def _record_range(self, new_range: WarmupRange, changes: list[StructureChange]) -> None:
        ranges = unpack(self._engine.learned.get(WARMUP_RANGES_KEY, ""))
        reverted = [index for index, old_range in enumerate(ranges) if list(old_range.changes) == changes]
        if reverted:
            ranges = ranges[: reverted[0]]
        else:
            ranges = [*ranges, new_range][-MAX_WARMUP_RANGES:]
        self._engine.learned[WARMUP_RANGES_KEY] = pack(ranges)

    def differences(
        self, changes: Sequence[StructureChange], walk_result: WalkResult | None, *, has_new_settings: bool
    ) -> list[str]:
        """Return how this process differs from one with these changes. With new settings a part may be another one
        from the start, so it differs only if it is as it was before the change."""
        current = self.describe_all(walk_result)
        present = {change.result for change in current}
        expected = {change.result for change in changes}
        descriptions = {change.name: change.now for change in current}

        messages = []
        for change in changes:
            if change.name == LATE_OBJECT or change.result in present:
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
    return {change.now for change in changes if change.name == LATE_OBJECT}


def lacks_objects(changes: Sequence[StructureChange], captured: nodes.Graph, current: nodes.Graph) -> bool:
    """Return whether a captured graph has a kind of ``late_objects`` that this process neither has nor can build."""
    missing_labels = late_labels(changes).difference(node.label for node in current)
    clear_class_cache()
    libraries = libraries_of(node.label for node in current if node.first is not None and node.data != NAMED)
    return any(node.label in missing_labels and not can_be_built(node, libraries) for node in captured)


def _describe(component: torch.nn.Module | torch.optim.Optimizer) -> str:
    attributes = vars(component)
    features = []
    for name, hook_kind in late_hooks.HOOK_TABLES.items():
        if attributes.get(name):
            features += [f"{hook_kind} {hook}" for hook in _hook_names(attributes[name])]
    if isinstance(component, torch.nn.Module):
        features += _module_features(component)
    else:
        features.append(f"{len(component.param_groups)} groups")

    counts = Counter(feature for feature in features if not feature.endswith(" "))
    summary = ", ".join(feature if count == 1 else f"{count} x {feature}" for feature, count in counts.items())
    if summary:
        return f"a {class_name(component)} ({summary})"
    return f"a {class_name(component)}"


def _module_features(module: torch.nn.Module) -> list[str]:
    features = []
    for parameter in module._parameters.values():
        if parameter is None:
            continue
        for name in late_hooks.TENSOR_HOOK_TABLES:
            if hooks := getattr(parameter, name, None):
                features += [f"gradient hook {hook}" for hook in _hook_names(hooks)]
    features += [f"child {class_name(child)}" for child in module._modules.values() if child is not None]

    attributes = vars(module)
    if "forward" in attributes:
        forward = attributes["forward"]
        if getattr(forward, "__func__", None) is not getattr(type(module), "forward", None):
            features.append(f"forward {_hook_name(forward)}")
    if hasattr(attributes.get("reducer"), "get_backward_stats"):  # DDP has chosen its parameters when it was made
        features.append(f"{len(attributes['reducer'].get_backward_stats())} averaged parameters")
    return features


def _hook_names(hooks: Mapping[int, object]) -> Iterator[str]:
    for name, count in Counter(map(_hook_name, hooks.values())).items():
        yield from [name] * min(count, late_hooks.MAX_COPIES)


def _hook_name(function: object) -> str:
    """Return the name of a hook; an empty one if it is ours, or only reports."""
    definition = late_hooks.definition_of(function)
    is_ignored = str(definition.__module__).partition(".")[0] in ("lmres", *LOGGING_PACKAGES)
    if is_ignored:
        return ""
    return str(getattr(definition, "__qualname__", "?"))
