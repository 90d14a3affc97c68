"""Restore the models, optimizers, schedulers and scalers of a snapshot into the program's objects.

Parameters are matched by name, and the restore fails if they do not fit. Everything else is restored on a best-effort
basis. A failure there is reported to the verifier and lowers the resume level, but the snapshot is still used.
"""

import gc
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from lmres.adapters.capture import restore
from lmres.adapters.capture.program import walk_modules
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.snapshots.captured import SnapshotReader
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.spi.registry import managed_modules
from lmres.adapters.steps.registry import REGISTRY_NAMES, ProgramObjects
from lmres.adapters.variables import compare, nodes
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX, Graph, Kind
from lmres.adapters.variables.tensors import SHAPE_FIELD, SOURCE_FIELD, TensorNodeData, ValueSource
from lmres.errors import ReshardRefused, StateMismatch

_PARALLEL_LISTS = {"optimizers": ("settings", "changing", "others")}
RestoreTargets = dict[str, list[Any]]
"""For each name in ``REGISTRY_NAMES``, the live object for each captured object, or ``MISSING`` if there is none."""


def check_parameter_shapes(captured: SnapshotReader, setup_graph: Graph) -> None:
    """Raise ``StateMismatch`` if this setup created a parameter with a different shape than the captured setup."""
    matches = compare.match_nodes(captured.baseline_graph, setup_graph)
    for path, node in nodes.reachable_nodes(captured.graph, [0]):
        if node.kind is not Kind.TENSOR or node.first not in matches or node.data[SOURCE_FIELD] != ValueSource.KEPT:
            continue
        tensor = TensorNodeData(*node.data)
        if not tensor.is_parameter or not tensor.shape:
            continue

        old_data = captured.baseline_graph[node.first].data
        new_data = setup_graph[matches[node.first]].data
        had_shape_after_setup = old_data and old_data[SHAPE_FIELD] == tensor.shape
        if not had_shape_after_setup or not new_data:
            continue

        new_shape = new_data[SHAPE_FIELD]
        if new_shape not in (tensor.shape, [0]):  # ZeRO-3 shows a parameter as empty
            name = path.partition(".")[2] or path
            raise StateMismatch(
                f"parameter '{name}' was captured with the shape {tensor.shape}, but here it has {new_shape}"
            )


def find_targets(
    captured: SnapshotReader,
    written: Mapping[str, object],
    objects: ProgramObjects,
    *,
    search_heap: bool,
    may_unwrap: bool = False,
    is_matched: Callable[[object], bool] = lambda _: False,
) -> RestoreTargets:
    """Find the live model, optimizer, scheduler or scaler for each captured one.

    Args:
        captured: The snapshot.
        written: The result of ``VariableWriter.write``, with the objects that were matched through variables.
        objects: The registry of the program's training objects.
        search_heap: Whether to search all objects of the process for the models that ``written`` lacks.
        may_unwrap: Whether a model may also stand in for its missing wrapper, as when a single rank needs no DDP.
        is_matched: Returns whether a live object is already matched to another captured object.
    """
    meta = captured.loaded.meta
    targets: RestoreTargets = {}
    for kind in REGISTRY_NAMES:
        targets[kind] = [written.get(f"{SYNTHETIC_PREFIX}{kind} {index}", MISSING) for index in range(len(meta[kind]))]

    for kind in REGISTRY_NAMES[1:]:  # match by order; the restore reports an object of the wrong class
        matched_ids = set(map(id, targets[kind]))
        unmatched = [obj for obj in getattr(objects, kind) if id(obj) not in matched_ids and not is_matched(obj)]
        missing_indices = [index for index, target in enumerate(targets[kind]) if target is MISSING]
        if len(unmatched) == len(missing_indices):
            for index, obj in zip(missing_indices, unmatched, strict=True):
                targets[kind][index] = obj

    models = targets["roots"]
    for index, model in enumerate(models):
        if model is MISSING and search_heap:
            candidates = _find_matching_modules(meta["roots"][index], models, objects)
            available = [module for module in candidates if not is_matched(module)]
            if available:
                models[index] = available[0]
            elif may_unwrap and candidates:
                models[index] = candidates[0]
    return targets


def _find_matching_modules(
    captured: Mapping[str, Any], matched_models: Sequence[torch.nn.Module], objects: ProgramObjects
) -> list[torch.nn.Module]:
    """Search the heap for modules with the parameter names of a captured model. Return the best candidate first.

    Modules that the program has called rank highest, then modules that an optimizer trains, then outermost modules.
    """
    expected_names = {restore.strip_wrapper_prefixes(name) for name, _ in captured["parameters"]}
    groups = (group for optimizer in objects.optimizers for group in optimizer.param_groups)
    trained_ids = {id(parameter) for group in groups for parameter in group["params"]}
    matched_ids = {id(module) for root in matched_models if root is not MISSING for _, module in walk_modules(root)}

    candidates = []
    for module in (obj for obj in gc.get_objects() if issubclass(type(obj), torch.nn.Module)):
        if "_modules" not in vars(module) or id(module) in matched_ids:
            continue
        submodules = list(walk_modules(module))
        parameters = {}
        for prefix, submodule in submodules:
            for name, parameter in submodule._parameters.items():
                if parameter is not None:
                    parameters[prefix + name] = parameter

        if parameters and set(map(restore.strip_wrapper_prefixes, parameters)) == expected_names:
            was_called = module in objects.roots
            is_trained = not trained_ids.isdisjoint(map(id, parameters.values()))
            priority = (was_called, is_trained, len(submodules))
            candidates.append((priority, module))

    candidates.sort(key=lambda candidate: candidate[0], reverse=True)
    return [module for _, module in candidates]


def load_state(
    captured: SnapshotReader,
    targets: RestoreTargets,
    contents: ProgramContents,
    objects: ProgramObjects,
    tensors: Mapping[str, torch.Tensor],
    problems: list[str],
    resharding: Resharding | None = None,
    before_copy: Callable[[Sequence[torch.Tensor]], None] = lambda tensors: None,
) -> None:
    """Load the snapshot into the target objects, and restore the process-wide RNG states.

    Args:
        captured: The snapshot.
        targets: The live objects to restore into, from ``find_targets``.
        contents: Provides the state that adapters and frameworks add.
        objects: The registry of the program's training objects. Its entries are replaced by the targets.
        tensors: Additional tensors to fill, by name.
        problems: Receives a message for each part that could not be restored.
        resharding: Set if the snapshot was taken with a different world size.
        before_copy: Called with the live tensors that are about to be overwritten.

    Raises:
        StateMismatch: If no model was found, or the parameters do not fit.
        ReshardRefused: If the state does not fit the program at the new world size.
    """
    loaded = captured.loaded
    extra_tensors = [pair for pair in loaded.meta["extra_tensors"] if pair[0] in tensors]
    meta = {**loaded.meta, "generators": [], "extra_tensors": extra_tensors}

    for kind in REGISTRY_NAMES:
        last_used = captured.metadata.used[kind]
        # Objects that were not in use may have been garbage that Python had not collected.
        missing = [
            index
            for index, target in enumerate(targets[kind])
            if target is MISSING and last_used[index] >= captured.step - 1
        ]
        matched = [index for index, target in enumerate(targets[kind]) if target is not MISSING]
        if missing and captured.has_graph and any(target is not MISSING for target in targets["optimizers"]):
            missing = [index for index in missing if _is_reachable(captured.graph, f"{SYNTHETIC_PREFIX}{kind} {index}")]

        if missing:
            label = kind.replace("roots", "models")
            problem = f"the number of {label} was {len(matched) + len(missing)}, but is {len(matched)} here"
            if resharding is not None and kind == "optimizers":  # for example, one that was not sharded before
                raise ReshardRefused(
                    f"{resharding.change_text}, and the program's optimizers do not match the saved ones"
                )
            if kind == "roots" and not matched:
                raise StateMismatch(problem)
            problems.append(problem + restore.NOT_RESTORED if kind == "optimizers" else problem)

        for key in (kind, *_PARALLEL_LISTS.get(kind, ())):
            meta[key] = [meta[key][index] for index in matched]
        getattr(objects, kind).reset(
            [targets[kind][index] for index in matched], [last_used[index] for index in matched]
        )

    objects_by_kind: dict[str, Any] = {kind: tuple(getattr(objects, kind)) for kind in REGISTRY_NAMES}
    state = TrainingState(**objects_by_kind, extra_tensors=tensors, states=dict(contents.added_states))
    try:
        with contents.expose_framework_state():
            restore.apply(state, replace(loaded, meta=meta), problems, resharding, before_copy)
    except restore.Misfit as error:
        raise StateMismatch(str(error)) from error


def _is_reachable(graph: Graph, name: str) -> bool:
    """Return whether the root ``name`` is reachable from a variable that the program still needs.

    The model of the previous iteration, for example, may not be.
    """
    roots = graph[0].parts()
    scopes = (part for key, part in roots.items() if not key.startswith(SYNTHETIC_PREFIX))
    return any(node is graph[roots[name][0]] for part in scopes for _, node in nodes.reachable_nodes(graph, part))


def load_framework_state(captured: SnapshotReader, targets: RestoreTargets) -> None:
    """Restore the training frameworks' non-tensor state. All ranks must call this, after ``load_state``."""
    for root, states in zip(targets["roots"], captured.metadata.internals, strict=False):
        if root is MISSING:
            continue
        for (framework, part), state in zip(managed_modules(root), states, strict=False):
            framework.restore_internals(part, state)
