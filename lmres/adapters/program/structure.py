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

from lmres.adapters.capture.program import class_name, walk
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.program.late_objects import LateObjects, can_be_built
from lmres.adapters.program.route import Route
from lmres.adapters.variables import late_hooks, nodes
from lmres.adapters.variables.names import REPORTERS, forget_classes, libraries_of
from lmres.adapters.variables.views import NAMED
from lmres.adapters.variables.walk import Walk

BUILDING = "rounds that have changed the structure"
"""A key of ``learned``."""
MAX_STRETCHES = 8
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


class Stretch(NamedTuple):
    """The rounds from the snapshot of ``step`` to that of ``end_step``, in which the structure has changed.

    ``route``, ``graph``, ``first``, ``changes``: of the earlier snapshot. ``end``: the route of the later one."""

    step: int
    route: Route
    graph: bytes
    first: bytes
    changes: Sequence[StructureChange]
    end_step: int = 0
    end: Route | None = None


def pack(stretches: Sequence[Stretch]) -> str:
    if not stretches:
        return ""
    return base64.b64encode(zlib.compress(nodes.encode(stretches), 1)).decode()


def unpack(text: str) -> list[Stretch]:
    if not text:
        return []
    return nodes.decode(zlib.decompress(base64.b64decode(text)), list[Stretch])


class Structure:
    """Follows the structure of one process."""

    def __init__(self, engine: ProgramEngine) -> None:
        self._last: Stretch | None = None
        """The beginning of the next stretch: the last snapshot that was taken or restored."""
        self._engine = engine
        self._late_objects = LateObjects()
        self._first: weakref.WeakKeyDictionary[object, str] = weakref.WeakKeyDictionary()

    def end_setup(self) -> None:
        self._late_objects = LateObjects()
        late_hooks.end_setup()

    def go_on(self, restored: Stretch) -> None:
        """Let the next stretch begin at a restored snapshot."""
        self._last = restored

    def look(self, walked: Walk | None = None) -> list[StructureChange]:
        """Describe all parts. What a loop has added counts as changed if it is a whole model, or has hooks.
        ``walked`` shows the wrappers that the loop has put around a model, and has not called yet."""
        found = []
        for name, part, is_recent in self._parts(walked):
            text = _describe(part)
            if part not in self._first:
                is_added = self._engine.attempts > 0 and (name == "the model" or " hook " in text.replace("-", " "))
                self._first[part] = "" if is_added else text
            found.append(StructureChange(name, self._first[part] if is_recent else text, text))
        return found

    def _parts(self, walked: Walk | None) -> Iterator[tuple[str, object, bool]]:
        """Yield each part with its name, and whether it is in use. The others may be garbage."""
        engine = self._engine
        seen = set()
        models = [(root, used >= engine.steps - 1) for _, used, root in engine.objects.roots.all()]
        made = zip(walked.graph, walked.objects, strict=True) if walked is not None else ()
        new = (each for node, each in made if node.first is None and issubclass(type(each), torch.nn.Module))
        models += [(each, True) for each in new if any(child in self._first for child in each._modules.values())]
        for model, is_recent in models:
            for prefix, module in walk(model) if model not in seen else ():
                seen.add(module)
                yield f"the module '{prefix[:-1]}'" if prefix else "the model", module, is_recent
        for _, used, optimizer in engine.objects.optimizers.all():
            yield "the optimizer", optimizer, used >= engine.steps - 1

    def changes(self, walked: Walk, route: Route, graph: bytes, first: bytes) -> list[StructureChange]:
        """Return the changes for a snapshot with this route and these graphs. Keep the stretch that has led to them."""
        engine = self._engine
        last = self._last
        if last is not None:
            known = {each.result: each for each in last.changes}
        else:
            known = {}
        found = sorted({known.get(each.result, each) for each in self.look(walked)})  # a restore may have made them
        changes = [each for each in found if each.first != each.now]
        # A kind of object stays in the list after it has gone, so one that comes and goes costs a single stretch.
        late = self._late_objects.labels(walked).union(late_labels(last.changes if last is not None else ()))
        changes += [StructureChange(LATE_OBJECT, "", label) for label in sorted(late)]
        has_rounds = last is not None and last.step < engine.steps and last.route.running and route.running
        if last is not None and has_rounds and not route.exit and changes != list(last.changes):
            stretches = unpack(engine.learned.get(BUILDING, ""))
            undone = [at for at, each in enumerate(stretches) if list(each.changes) == changes]
            made = last._replace(end_step=engine.steps, end=route)
            engine.learned[BUILDING] = pack(stretches[: undone[0]] if undone else [*stretches, made][-MAX_STRETCHES:])
        self._last = Stretch(engine.steps, route, graph, first, changes)
        return changes

    def differences(
        self, changes: Sequence[StructureChange], walked: Walk | None, *, has_new_settings: bool
    ) -> list[str]:
        """Return how this process differs from one with these changes. With new settings a part may be another one
        from the start, so it differs only if it is as it was before the change."""
        here = self.look(walked)
        present = {each.result for each in here}
        wanted = {each.result for each in changes}
        texts = {each.name: each.now for each in here}
        lacking = [
            each
            for each in changes
            if each.name != LATE_OBJECT
            and each.result not in present
            and (not has_new_settings or (each.name, each.first) in present)
        ]
        found = [f"{each.name} was {each.now}, is {texts.get(each.name, 'absent')}" for each in lacking]
        more = [each for each in here if each.first not in ("", each.now) and each.result not in wanted]
        return found + [f"{each.name} has become {each.now}" for each in more if not (has_new_settings or found)]


def late_labels(changes: Sequence[StructureChange]) -> set[str]:
    return {each.now for each in changes if each.name == LATE_OBJECT}


def lacks_objects(changes: Sequence[StructureChange], captured: nodes.Graph, present: nodes.Graph) -> bool:
    """Return whether a captured graph has a kind of ``late_objects`` that this process neither has nor can build."""
    lacking = late_labels(changes).difference(node.label for node in present)
    forget_classes()
    libraries = libraries_of(node.label for node in present if node.first is not None and node.data != NAMED)
    return any(node.label in lacking and not can_be_built(node, libraries) for node in captured)


def _describe(part: torch.nn.Module | torch.optim.Optimizer) -> str:
    own = vars(part)
    found = [
        f"{kind} {each}"
        for name, kind in late_hooks.OF_MODULES_AND_OPTIMIZERS.items()
        if own.get(name)
        for each in _names(own[name])
    ]
    if isinstance(part, torch.nn.Module):
        tensors = [each for each in part._parameters.values() if each is not None]
        hooks = (getattr(each, name, None) for each in tensors for name in late_hooks.OF_TENSORS)
        found += [f"gradient hook {each}" for held in hooks if held for each in _names(held)]
        found += [f"child {class_name(each)}" for each in part._modules.values() if each is not None]
        if "forward" in own and getattr(own["forward"], "__func__", None) is not getattr(type(part), "forward", None):
            found.append(f"forward {_name(own['forward'])}")
        if hasattr(own.get("reducer"), "get_backward_stats"):  # DDP has chosen its parameters when it was made
            found.append(f"{len(own['reducer'].get_backward_stats())} averaged parameters")
    else:
        found.append(f"{len(part.param_groups)} groups")
    counted = Counter(each for each in found if not each.endswith(" "))
    listed = ", ".join(each if count == 1 else f"{count} x {each}" for each, count in counted.items())
    if listed:
        return f"a {class_name(part)} ({listed})"
    return f"a {class_name(part)}"


def _names(hooks: Mapping[int, object]) -> Iterator[str]:
    for name, count in Counter(map(_name, hooks.values())).items():
        yield from [name] * min(count, late_hooks.MAX_COPIES)


def _name(function: object) -> str:
    """Return the name of a hook; an empty one if it is ours, or only reports."""
    named = late_hooks.definition_of(function)
    is_left_out = str(named.__module__).partition(".")[0] in ("lmres", *REPORTERS)
    if is_left_out:
        return ""
    return str(getattr(named, "__qualname__", "?"))
