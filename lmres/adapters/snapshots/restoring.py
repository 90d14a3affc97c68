"""Restore the models, optimizers, schedulers and scalers of a snapshot into the program's objects.

Parameters are matched by name, and the restore fails if they do not fit. Everything else is restored on a best-effort
basis. A failure there is reported to the verifier and lowers the resume level, but the snapshot is still used.
"""

import gc
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

import torch

from lmres.adapters.capture import restore
from lmres.adapters.capture.layout import LoadedSnapshot
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.program import walk_modules
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.schema.findings import Finding, Reason
from lmres.adapters.schema.metadata import SetupMetadata
from lmres.adapters.snapshots.arrival import ArrivingState
from lmres.adapters.snapshots.metadata import StateReader
from lmres.adapters.snapshots.state import StateContents
from lmres.adapters.spi.registry import managed_modules
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.registry import REGISTRY_NAMES, ProgramObjects
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.adapters.verification.verifier import ResumeVerifier
from lmres.errors import ReshardRefused, StateMismatch
from lmres.gemini.reading import StepSource
from lmres.link.settings import ResumeSettings
from lmres.system.formatting import pluralize
from lmres.system.linux import mtime_barrier

_PARALLEL_LISTS = {"optimizers": ("settings", "changing", "others")}
RestoreTargets = dict[str, list[Any]]
"""For each name in ``REGISTRY_NAMES``, the live object for each captured object, or ``MISSING`` if there is none."""


def prepare_resharding(
    captured: StateReader, source: StepSource, settings: ResumeSettings, reporter: Reporter
) -> Resharding:
    """Check that a snapshot can be resharded, and prepare it. Runs before the program creates its process group.

    Args:
        captured: The donor's snapshot.
        source: Provides the shards of the old ranks.
        settings: This worker's resume settings.
        reporter: Is notified of progress during the resharding.

    Raises:
        StateError: If the stored state cannot be read.
        ReshardRefused: If the layout cannot be resharded, or the policy requires an exact resume.
    """
    rank = int(os.environ.get("RANK", "0"))
    world_size = int(os.environ.get("WORLD_SIZE", "1"))
    resharder = Resharding(source, captured.loaded, rank, world_size, on_progress=reporter.mark_progress)
    if settings.accept == "exact":
        raise ReshardRefused(
            f"{resharder.change_text}, so the run would not continue exactly. Set recovery.accept: equivalent, or"
            f" start it with {pluralize(resharder.old_world_size, 'rank')}"
        )
    captured.reshard(resharder)
    return resharder


def restore_engine_state(
    captured: StateReader,
    engine: StepEngine,
    contents: StateContents,
    verifier: ResumeVerifier,
    *,
    is_resharded: bool,
    is_shared: bool,
) -> None:
    """Restore the engine's metadata and the initial RNG state, so that the setup runs as in the captured process.

    Args:
        captured: The snapshot.
        engine: Receives the notes of the earlier processes.
        contents: Restores the initial RNG state.
        verifier: Receives the results that the repeated steps must have.
        is_resharded: Whether the snapshot was taken with a different world size.
        is_shared: Whether another rank continues from the same snapshot.
    """
    metadata = captured.metadata
    now_s = mtime_barrier()
    captured_s = now_s if metadata.time is None else metadata.time
    engine.restore_metadata(metadata.notes, [*metadata.lost_times, (captured_s, now_s)])
    engine.set_eval_is_training(enabled=metadata.evaluation_counts)
    engine.notes.repeats_no_steps = False

    if not is_resharded:
        verifier.load_expected(metadata.process, 0 if is_shared else captured.next_batch_hash)
    if is_resharded or is_shared:  # the hash is not of this rank's data
        engine.notes.first_batch_hash = 0
    if not is_shared:  # otherwise two ranks would draw the same random numbers
        contents.restore_initial_rng(captured.initial_rng)


def describe_host_change(captured: ArrivingState, setup: SetupMetadata, hashes: StepHashes) -> str:
    """Return a clause such as "rank 1 has moved from a to b" if this rank's data may differ, or an empty string."""
    metadata = captured.metadata
    old_node = metadata.set_up.node
    if old_node and old_node != setup.node:
        return f"rank {ranks.env_rank()} has moved from {old_node} to {setup.node}"

    # A replacement can have the old name, as a pod does. Its vault began empty, and had to fetch the snapshot.
    hints = hashes.retry_hints
    is_fetched = captured.restored.source in ("peer", "replica") and not hashes.read(metadata.process, "batches")
    if is_fetched or hints.previous.new_host:
        hints.record(new_host=True)
        return f"rank {ranks.env_rank()} runs on a new instance of {setup.node}"
    return ""


def find_targets(
    loaded: LoadedSnapshot,
    objects: ProgramObjects,
    known: RestoreTargets | None = None,
    *,
    search_heap: bool,
    may_unwrap: bool = False,
    is_matched: Callable[[object], bool] = lambda _: False,
) -> RestoreTargets:
    """Find the live model, optimizer, scheduler or scaler for each captured one.

    Args:
        loaded: The snapshot.
        objects: The registry of the program's training objects.
        known: The targets that the caller has already found. The result fills in the missing ones.
        search_heap: Whether to search all objects of the process for the models that ``known`` lacks.
        may_unwrap: Whether a model may also stand in for its missing wrapper, as when a single rank needs no DDP.
        is_matched: Returns whether a live object is already matched to another captured object.
    """
    meta = loaded.meta
    targets = known or {kind: [MISSING] * len(meta[kind]) for kind in REGISTRY_NAMES}

    for kind in REGISTRY_NAMES[1:]:  # match by order; the restore reports an object of the wrong class
        matched_ids = set(map(id, targets[kind]))
        unmatched = [obj for obj in getattr(objects, kind) if id(obj) not in matched_ids and not is_matched(obj)]
        missing_indices = [index for index, target in enumerate(targets[kind]) if target is MISSING]
        if len(unmatched) == len(missing_indices):
            for index, obj in zip(missing_indices, unmatched, strict=True):
                targets[kind][index] = obj

    optimized = {
        item: id(parameter)
        for saved, optimizer in zip(meta["optimizers"], targets["optimizers"], strict=False)
        if search_heap and optimizer is not MISSING
        for items, group in zip(saved["groups"], optimizer.param_groups, strict=False)
        for item, parameter in zip(items, group["params"], strict=False)
    }
    models = targets["roots"]
    for index, model in enumerate(models):
        if model is MISSING and search_heap:
            candidates = _find_matching_modules(meta["roots"][index], models, objects, optimized)
            available = [module for module in candidates if not is_matched(module)]
            if available:
                models[index] = available[0]
            elif may_unwrap and candidates:
                models[index] = candidates[0]
    return targets


def _find_matching_modules(
    captured: Mapping[str, Any],
    matched_models: Sequence[torch.nn.Module],
    objects: ProgramObjects,
    optimized: Mapping[str, int],
) -> list[torch.nn.Module]:
    """Search the heap for modules with the parameter names of a captured model. Return the best candidate first.

    Modules rank highest if their parameters have the same places in the optimizers. Then follow those that the program
    has called, those that an optimizer trains, and the outermost ones.

    Args:
        captured: The captured model.
        matched_models: The live models that stand for other captured ones, or ``MISSING``.
        objects: The registry of the program's training objects.
        optimized: For each item that an optimizer trains, the id of the live parameter at that place.
    """
    expected_names = {restore.strip_wrapper_prefixes(name) for name, _ in captured["parameters"]}
    groups = (group for optimizer in objects.optimizers for group in optimizer.param_groups)
    trained_ids = {id(parameter) for group in groups for parameter in group["params"]}
    expected_ids = {optimized[item] for _, item in captured["parameters"] if item in optimized}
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
            is_in_place = not expected_ids.isdisjoint(map(id, parameters.values()))
            priority = (is_in_place, was_called, is_trained, len(submodules))
            candidates.append((priority, module))

    candidates.sort(key=lambda candidate: candidate[0], reverse=True)
    return [module for _, module in candidates]


def load_state(
    captured: StateReader,
    targets: RestoreTargets,
    objects: ProgramObjects,
    problems: list[Reason],
    *,
    states: Mapping[str, object],
    tensors: Mapping[str, torch.Tensor],
    expose_state: Callable[[], AbstractContextManager[None]],
    resharding: Resharding | None = None,
    before_copy: Callable[[Sequence[torch.Tensor]], None] = lambda tensors: None,
    is_needed: Callable[[str, int], bool] = lambda kind, index: True,
) -> None:
    """Load the snapshot into the target objects, and restore the process-wide RNG states.

    Args:
        captured: The snapshot.
        targets: The live objects to restore into, from ``find_targets``.
        objects: The registry of the program's training objects. Its entries are replaced by the targets.
        problems: Receives a message for each part that could not be restored.
        states: The objects that the program and the adapters have added, by name.
        tensors: Additional tensors to fill, by name.
        expose_state: Returns a context in which the frameworks expose the state of the models.
        resharding: Set if the snapshot was taken with a different world size.
        before_copy: Called with the live tensors that are about to be overwritten.
        is_needed: Returns whether the program still needs a captured object, given its kind and index.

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
            if target is MISSING and last_used[index] >= captured.step - 1 and is_needed(kind, index)
        ]
        matched = [index for index, target in enumerate(targets[kind]) if target is not MISSING]

        if missing:
            label = kind.replace("roots", "models")
            problem = f"the number of {label} was {len(matched) + len(missing)}, but is {len(matched)} here"
            if resharding is not None and kind == "optimizers":  # for example, one that was not sharded before
                raise ReshardRefused(
                    f"{resharding.change_text}, and the program's optimizers do not match the saved ones"
                )
            if kind == "roots" and not matched:
                raise StateMismatch(problem)
            problems.append(Finding("discarded_state", (problem,)) if kind == "optimizers" else problem)

        for key in (kind, *_PARALLEL_LISTS.get(kind, ())):
            meta[key] = [meta[key][index] for index in matched]
        getattr(objects, kind).reset(
            [targets[kind][index] for index in matched], [last_used[index] for index in matched]
        )

    objects_by_kind: dict[str, Any] = {kind: tuple(getattr(objects, kind)) for kind in REGISTRY_NAMES}
    state = TrainingState(**objects_by_kind, extra_tensors=tensors, states=dict(states))
    try:
        with expose_state():
            restore.apply(state, replace(loaded, meta=meta), problems, resharding, before_copy)
    except restore.Misfit as error:
        raise StateMismatch(str(error)) from error


def load_framework_state(captured: StateReader, targets: RestoreTargets) -> None:
    """Restore the training frameworks' non-tensor state. All ranks must call this, after ``load_state``."""
    for root, states in zip(targets["roots"], captured.metadata.internals, strict=False):
        if root is MISSING:
            continue
        for (framework, part), state in zip(managed_modules(root), states, strict=False):
            framework.restore_internals(part, state)


def stepped_optimizer_numbers(stepped: Sequence[int], targets: RestoreTargets, objects: ProgramObjects) -> list[int]:
    """Return the live numbers of the optimizers that took part in the restored step, given their captured indices."""
    numbers = {id(optimizer): number for number, _, optimizer in objects.optimizers.entries()}
    live = [numbers.get(id(targets["optimizers"][index]), 0) for index in stepped if index >= 0]
    if stepped and not live:  # the program has since dropped them; no optimizer has the number 0
        return [0]
    return live
