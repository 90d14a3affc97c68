"""Read the settings with which the program builds its optimizers and schedulers. Training modifies them later."""

import copy
from collections.abc import Iterator
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, MultiStepLR, OneCycleLR

from lmres.adapters.steps.registry import ProgramObjects

PATH_SEPARATOR = " of "


def read_hyperparameters(instance: Optimizer | LRScheduler) -> dict[str, object]:
    """Return the plain-data settings of a newly created scheduler or optimizer.

    For an optimizer with several parameter groups, each value is a list with one item per group.
    """
    groups = getattr(instance, "param_groups", None)
    if groups:
        keys = [key for key in groups[0] if not str(key).startswith("param")]
        settings = {key: [as_number(group.get(key)) for group in groups] for key in keys}
        settings = {key: values[0] if len(values) == 1 else values for key, values in settings.items()}
    else:
        settings = {key: value for key, value in vars(instance).items() if not key.startswith(("_", "last_"))}
        for function in settings.get("lr_lambdas", ()):  # Transformers builds its schedules from partial functions
            settings |= getattr(function, "keywords", {})
        settings |= _indirect_settings(instance)
    return {key: copy.copy(value) for key, value in settings.items() if is_plain(value)}


def _indirect_settings(scheduler: LRScheduler) -> dict[str, Any]:
    """Return the arguments of torch's schedulers that they do not keep as plain attributes."""
    if type(scheduler) is MultiStepLR:
        counts = scheduler.milestones
        are_plain = all(type(step) in (int, float) and type(count) is int for step, count in counts.items())
        return {"milestones": sorted(counts.elements())} if are_plain else {}
    if type(scheduler) is not OneCycleLR:
        return {}

    rising_steps = scheduler._schedule_phases[0]["end_step"] + 1
    settings = {"pct_start": round(rising_steps / scheduler.total_steps, 9)}
    group = scheduler.optimizer.param_groups[0]
    if type(group.get("min_lr")) is float and group["min_lr"]:
        settings["div_factor"] = round(group["max_lr"] / group["initial_lr"], 6)
        settings["final_div_factor"] = round(group["initial_lr"] / group["min_lr"], 6)
    return settings


def as_number(value: Any) -> Any:
    """Unwrap a scalar tensor, which a compiled optimizer takes as its learning rate. Pass other values through."""
    if type(value) is Tensor and value.numel() == 1 and not value.is_meta:
        return value.item()
    return value


def initial_settings(objects: ProgramObjects) -> dict[str, object]:
    """Return the initial settings of all optimizers and schedulers, by an identifier like "lr of optimizer 0".

    Snapshots store these identifiers, so their spelling is part of the stored format.
    """
    return {
        f"{key}{PATH_SEPARATOR}{name}": value
        for name, _, settings in named_instances(objects)
        for key, value in settings.items()
    }


def named_instances(objects: ProgramObjects) -> Iterator[tuple[str, Any, dict[str, object]]]:
    """Yield each optimizer and scheduler between its display name and its initial settings."""
    for kind, registry in (("optimizer", objects.optimizers), ("scheduler", objects.schedulers)):
        for index, (number, _, instance) in enumerate(registry.entries()):
            yield f"{kind} {index}", instance, registry.initial_settings.get(number, {})


def is_plain(value: Any) -> bool:
    if type(value) in (list, tuple):
        return all(map(is_plain, value))
    return type(value) in (bool, int, float, str)
