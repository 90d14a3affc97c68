"""Restore the models, optimizers, schedulers and scalers of a snapshot into the program's objects.

Parameters are restored by name, or the restore fails. Everything else is restored as far as possible, and what is not
is noted for the proof: a failure in one of these parts costs exactness, never the snapshot.
"""

import gc
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from lmres.adapters.capture import restore
from lmres.adapters.capture.program import walk
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.program.registry import KINDS, ProgramObjects
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.spi.registry import managed
from lmres.adapters.variables import compare, nodes
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import BESIDE, Graph, Kind
from lmres.adapters.variables.tensors import SHAPE_FIELD, SOURCE_FIELD, Described, ValueSource
from lmres.errors import ReshardRefused, StateMismatch

_PARALLEL_LISTS = {"optimizers": ("settings", "changing", "others")}
Found = dict[str, list[Any]]
"""For each kind, the program's object for each captured one; ``MISSING`` where it has none."""


def check_model(captured: Captured, fresh: Graph) -> None:
    """Raise StateMismatch if the set-up has made a parameter in another shape than the earlier one did."""
    matches = compare.pairs(captured.first, fresh)
    for path, node in nodes.below(captured.graph, [0]):
        if node.kind is not Kind.TENSOR or node.first not in matches or node.data[SOURCE_FIELD] != ValueSource.KEPT:
            continue
        tensor = Described(*node.data)
        if not tensor.is_parameter or not tensor.shape:
            continue

        old_data = captured.first[node.first].data
        new_data = fresh[matches[node.first]].data
        had_shape_after_setup = old_data and old_data[SHAPE_FIELD] == tensor.shape
        if not had_shape_after_setup or not new_data:
            continue

        new_shape = new_data[SHAPE_FIELD]
        if new_shape not in (tensor.shape, [0]):  # ZeRO-3 shows a parameter as empty
            name = path.partition(".")[2] or path
            raise StateMismatch(
                f"parameter '{name}' was captured with the shape {tensor.shape}, but here it has {new_shape}"
            )


def counterparts(
    captured: Captured,
    written: Mapping[str, object],
    objects: ProgramObjects,
    *,
    searches: bool,
    may_unwrap: bool = False,
    is_taken: Callable[[object], bool] = lambda _: False,
) -> Found:
    """Return the program's objects. ``written``: what a writer has returned. ``searches``: look for the models that
    no variable has shown among all objects of the process. ``is_taken``: whether one stands for another captured
    one. ``may_unwrap``: a model may stand for its missing wrapper too, as when one rank needs no DDP."""
    meta = captured.loaded.meta
    targets: Found = {}
    for kind in KINDS:
        targets[kind] = [written.get(f"{BESIDE}{kind} {index}", MISSING) for index in range(len(meta[kind]))]

    for kind in KINDS[1:]:  # one of another class is named by the restore
        matched_ids = set(map(id, targets[kind]))
        unmatched = [obj for obj in getattr(objects, kind) if id(obj) not in matched_ids and not is_taken(obj)]
        missing_indices = [index for index, target in enumerate(targets[kind]) if target is MISSING]
        if len(unmatched) == len(missing_indices):
            for index, obj in zip(missing_indices, unmatched, strict=True):
                targets[kind][index] = obj

    models = targets["roots"]
    for index, model in enumerate(models):
        if model is MISSING and searches:
            candidates = _search(meta["roots"][index], models, objects)
            available = [module for module in candidates if not is_taken(module)]
            if available:
                models[index] = available[0]
            elif may_unwrap and candidates:
                models[index] = candidates[0]
    return targets


def _search(
    captured: Mapping[str, Any], taken: Sequence[torch.nn.Module], objects: ProgramObjects
) -> list[torch.nn.Module]:
    """Return the modules with these parameters. First come those that were called, that an optimizer trains, and the
    outermost ones."""
    expected_names = {restore.unwrapped(name) for name, _ in captured["parameters"]}
    groups = (group for optimizer in objects.optimizers for group in optimizer.param_groups)
    trained_ids = {id(parameter) for group in groups for parameter in group["params"]}
    matched_ids = {id(module) for root in taken if root is not MISSING for _, module in walk(root)}

    candidates = []
    for module in (obj for obj in gc.get_objects() if issubclass(type(obj), torch.nn.Module)):
        if "_modules" not in vars(module) or id(module) in matched_ids:
            continue
        submodules = list(walk(module))
        parameters = {}
        for prefix, submodule in submodules:
            for name, parameter in submodule._parameters.items():
                if parameter is not None:
                    parameters[prefix + name] = parameter

        if parameters and set(map(restore.unwrapped, parameters)) == expected_names:
            was_called = module in objects.roots
            is_trained = not trained_ids.isdisjoint(map(id, parameters.values()))
            priority = (was_called, is_trained, len(submodules))
            candidates.append((priority, module))

    candidates.sort(key=lambda candidate: candidate[0], reverse=True)
    return [module for _, module in candidates]


def put(
    captured: Captured,
    found: Found,
    contents: ProgramContents,
    objects: ProgramObjects,
    tensors: Mapping[str, torch.Tensor],
    left_out: list[str],
    resharding: Resharding | None = None,
    before_copy: Callable[[Sequence[torch.Tensor]], None] = lambda tensors: None,
) -> None:
    """Restore the snapshot into these objects, which become the program's known ones, and the process's generators.

    ``tensors``: further ones to fill, by name. ``left_out``, ``before_copy``: see ``restore.apply``. Raises
    StateMismatch."""
    loaded = captured.loaded
    extra_tensors = [pair for pair in loaded.meta["extra_tensors"] if pair[0] in tensors]
    meta = {**loaded.meta, "generators": [], "extra_tensors": extra_tensors}

    for kind in KINDS:
        last_used = captured.notes.used[kind]
        # Objects that were not in use may have been garbage that Python had not collected.
        missing = [
            index
            for index, target in enumerate(found[kind])
            if target is MISSING and last_used[index] >= captured.step - 1
        ]
        matched = [index for index, target in enumerate(found[kind]) if target is not MISSING]
        if missing and captured.has_graph and any(target is not MISSING for target in found["optimizers"]):
            missing = [index for index in missing if _is_held(captured.graph, f"{BESIDE}{kind} {index}")]

        if missing:
            label = kind.replace("roots", "models")
            problem = f"the number of {label} was {len(matched) + len(missing)}, but is {len(matched)} here"
            if resharding is not None and kind == "optimizers":  # such as one that is sharded only now
                raise ReshardRefused(f"{resharding.change}, and the program's optimizers do not match the saved ones")
            if kind == "roots" and not matched:
                raise StateMismatch(problem)
            left_out.append(problem)

        for key in (kind, *_PARALLEL_LISTS.get(kind, ())):
            meta[key] = [meta[key][index] for index in matched]
        getattr(objects, kind).reset([found[kind][index] for index in matched], [last_used[index] for index in matched])

    objects_by_kind: dict[str, Any] = {kind: tuple(getattr(objects, kind)) for kind in KINDS}
    state = TrainingState(**objects_by_kind, extra_tensors=tensors, states=dict(contents.added))
    try:
        with contents.shown():
            restore.apply(state, replace(loaded, meta=meta), left_out, resharding, before_copy)
    except restore.Misfit as error:
        raise StateMismatch(str(error)) from error


def _is_held(graph: Graph, name: str) -> bool:
    """Return whether a variable that is still needed leads to this object. The model of the last round may be in
    none."""
    roots = graph[0].parts()
    scopes = (part for key, part in roots.items() if not key.startswith(BESIDE))
    return any(node is graph[roots[name][0]] for part in scopes for _, node in nodes.below(graph, part))


def put_internals(captured: Captured, found: Found) -> None:
    """Restore what the frameworks keep beside tensors. All ranks call it, after ``put``."""
    for root, states in zip(found["roots"], captured.notes.internals, strict=False):
        if root is MISSING:
            continue
        for (framework, part), state in zip(managed(root), states, strict=False):
            framework.restore_internals(part, state)
