"""Infer the step of the user checkpoint that a restarted setup has loaded."""

import contextlib
from collections.abc import Iterable
from typing import Any

import torch

from lmres.adapters.capture.fingerprint import fingerprint
from lmres.adapters.capture.program import class_name
from lmres.adapters.snapshots.user_checkpoints import optimizer_step_count
from lmres.adapters.steps.registry import ProgramObjects
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.errors import CaptureError


def infer_loaded_step(
    captured: SnapshotReader,
    objects: ProgramObjects,
    reachable: Iterable[Any],
    hashes: StepHashes,
    differences: Iterable[VariableDifference],
) -> int:
    """Infer the step of the user checkpoint that the setup loaded.

    The evidence is tried in this order: fingerprints logged at earlier saves, optimizer step counts, the program's
    counters, and equality with the snapshot's weights.

    Args:
        captured: The snapshot that the worker resumes from.
        objects: The program's tracked models and optimizers.
        reachable: All objects that are reachable from the program's variables.
        hashes: The log with the model's fingerprint at each save.
        differences: The variables whose live values differ from the snapshot.

    Returns:
        The step, or 0 if it cannot be determined.
    """
    models = [obj for obj in reachable if issubclass(type(obj), torch.nn.Module)]
    captured_roots = captured.loaded.meta["roots"]
    root_class = captured_roots[0]["class"] if captured_roots else ""
    matching_models = [model for model in models if class_name(model) == root_class]
    if matching_models:
        with contextlib.suppress(CaptureError):
            saved_step = hashes.step_saved_with(fingerprint(matching_models[:1]))
            if saved_step is not None:
                return saved_step

    loaded_count = optimizer_step_count(objects, models)
    captured_count = captured.optimizer_step_count()
    if loaded_count and captured_count:  # use the difference: optimizers do not count steps skipped by a GradScaler
        return captured.step + loaded_count - captured_count

    counter_step = infer_step_from_counters(differences, captured.step)
    if counter_step is not None:
        return counter_step

    has_weights = any(_has_captured_weights(model, captured) for model in matching_models)
    return captured.step if has_weights else 0


def _has_captured_weights(model: torch.nn.Module, captured: SnapshotReader) -> bool:
    """Return whether all trained parameters of a model are equal to those of the snapshot's first model."""
    items = dict(captured.loaded.meta["roots"][0]["parameters"])
    trained = {
        name: getattr(parameter, "_local_tensor", parameter).detach()
        for name, parameter in model.named_parameters()
        if parameter.requires_grad
    }
    for name, weights in trained.items():
        stored = captured.loaded.tensors.get(items.get(name, ""))
        if (
            stored is None
            or type(weights) is not torch.Tensor
            or weights.is_meta
            or not torch.equal(stored, weights.cpu())
        ):
            return False
    return bool(trained)


def infer_step_from_counters(differences: Iterable[VariableDifference], step: int) -> int | None:
    """Estimate the step of a loaded user checkpoint from the program's counters.

    A counter is an integer variable that had increased by the time of the snapshot, and that the load changed.

    Args:
        differences: The variables whose live values differ from the snapshot.
        step: The step of the snapshot.

    Returns:
        None if there are no counters, and 0 if any counter is behind the snapshot. Otherwise the loaded value of the
        step counter, or ``step + 1`` if no captured counter equals ``step``.
    """
    counters = []
    for variable in differences:
        if variable.is_from_setup:
            continue
        is_integer = type(variable.initial) is type(variable.saved) is type(variable.live) is int
        if is_integer and variable.saved > variable.initial and variable.live != variable.initial:
            counters.append(variable)

    if not counters:
        return None
    if any(counter.live < counter.saved for counter in counters):
        return 0
    return next((counter.live for counter in counters if counter.saved == step), step + 1)
