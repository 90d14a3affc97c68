"""Apply changed optimizer and scheduler settings after a restore, which loads the old settings.

Training modifies these settings, so their current values do not reveal what the user has changed. Their values at
construction are compared instead. A scheduler with new settings is stepped from its start to the captured position.
"""

import copy
import itertools
import math
import warnings
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from lmres.adapters.capture.program import without_code
from lmres.adapters.capture.restore import merge_functions
from lmres.adapters.program.registry import ProgramObjects
from lmres.adapters.variables.compare import VariableDifference
from lmres.adapters.variables.nodes import same_value

_PATH_SEPARATOR = " of "
_ParamGroups = list[dict[str, Any]]
_SchedulerStates = list[tuple[LRScheduler, object]]


class EpochChange(NamedTuple):
    """A change in the length of an epoch between a snapshot and the resumed program.

    Attributes:
        length: The batches per epoch in the snapshot.
        new_length: The batches per epoch now.
        done: The completed batches of the current epoch in the snapshot.
        new_done: The corresponding number of batches at the new length.
    """

    length: float = 1
    new_length: float = 1
    done: int = 0
    new_done: int = 0

    @property
    def ratio(self) -> float:
        return self.new_length / self.length

    def count(self, steps: int) -> int:
        """Convert a step count, so that it refers to the same epoch and position at the new epoch length."""
        for first_step in (0, 1):  # a program may count steps from 0 or from 1
            epochs, remainder = divmod(steps - first_step - self.done, self.length)
            # Convert exactly, so that the count is not off by one when the last epoch ends.
            if epochs >= 0 and not remainder:
                return round(epochs * self.new_length) + self.new_done + first_step
        return int(steps * self.ratio)


def read_hyperparameters(instance: Optimizer | LRScheduler) -> dict[str, object]:
    """Return the plain-data settings of a newly created scheduler or optimizer.

    For an optimizer with several parameter groups, each value is a list with one item per group.
    """
    groups = getattr(instance, "param_groups", None)
    if groups:
        settings = {key: [group.get(key) for group in groups] for key in groups[0] if not str(key).startswith("param")}
        settings = {key: values[0] if len(values) == 1 else values for key, values in settings.items()}
    else:
        settings = {key: value for key, value in vars(instance).items() if not key.startswith(("_", "last_"))}
        for function in settings.get("lr_lambdas", ()):  # Transformers builds its schedules from partial functions
            settings |= getattr(function, "keywords", {})
    return {key: copy.copy(value) for key, value in settings.items() if _is_plain(value)}


def initial_settings(objects: ProgramObjects) -> dict[str, object]:
    """Return the initial settings of all optimizers and schedulers, by a display name like "lr of optimizer 0"."""
    settings = {}
    for kind, registry in (("optimizer", objects.optimizers), ("scheduler", objects.schedulers)):
        for index, (number, _, _) in enumerate(registry.entries()):
            for key, value in registry.initial_settings.get(number, {}).items():
                settings[f"{key}{_PATH_SEPARATOR}{kind} {index}"] = value
    return settings


def diff_settings(old: Mapping[str, object], new: Mapping[str, object]) -> list[VariableDifference]:
    """Return the settings that exist in both mappings and have different values."""
    differing = (path for path in new if path in old and not same_value(old[path], new[path]))
    return [VariableDifference(path, old[path], new[path]) for path in differing]


def is_step_scheduler(value: object) -> bool:
    """Return whether ``value`` is a scheduler whose learning rate depends only on its step count."""
    return issubclass(type(value), LRScheduler) and not isinstance(value, ReduceLROnPlateau)


class HyperparameterUpdater:
    """Saves the initial state of the optimizers and schedulers, to reapply their settings after a restore.

    Create it at the end of setup.

    Args:
        objects: The registries that contain the program's optimizers.
        reachable_objects: All objects that the program holds. They are searched for schedulers.
    """

    def __init__(self, objects: ProgramObjects, reachable_objects: Iterable[Any]) -> None:
        schedulers = list(filter(is_step_scheduler, reachable_objects))
        # A scheduler may hold a wrapper of the optimizer, which shares its parameter groups.
        candidates = [scheduler.optimizer for scheduler in schedulers] + list(objects.optimizers)
        optimizers = {id(optimizer.param_groups): optimizer for optimizer in candidates}
        self._initial_groups = [(optimizer, _copy_groups(optimizer)) for optimizer in optimizers.values()]

        nested_ids = {id(child) for scheduler in schedulers for child in getattr(scheduler, "_schedulers", ())}
        outermost = [scheduler for scheduler in schedulers if id(scheduler) not in nested_ids]
        self._initial_scheduler_states = [(scheduler, _copy_state(scheduler)) for scheduler in outermost]

    def apply(
        self, changed: Collection[VariableDifference], epoch_change: EpochChange, *, is_total_rescaled: bool = False
    ) -> None:
        """Apply the new settings to the restored optimizers and schedulers.

        A schedule whose length scales with the epoch length continues at the same fraction of its length. Any other
        schedule continues at the same step. The length may be hidden inside a function, so both positions are tried,
        and the restored learning rate decides between them.

        Args:
            changed: The settings that differ from the snapshot.
            epoch_change: How the epoch length has changed.
            is_total_rescaled: Whether a step total in the program's variables has scaled with the epoch length.
        """
        change_by_key = {change.path.partition(_PATH_SEPARATOR)[0]: change for change in changed}
        integer_changes = [change for change in changed if type(change.saved) is int and type(change.live) is int]
        ratios = [change.live / change.saved for change in integer_changes if change.saved]
        if not is_total_rescaled:
            is_total_rescaled = any(math.isclose(ratio, epoch_change.ratio, rel_tol=0.05) for ratio in ratios)

        for optimizer, groups in self._initial_groups:
            schedulers = [
                (scheduler, state)
                for scheduler, state in self._initial_scheduler_states
                if scheduler.optimizer.param_groups is optimizer.param_groups
            ]
            if not schedulers:
                _update_groups(optimizer, groups, change_by_key)
                continue

            counts = [_step_count(scheduler) for scheduler, _ in schedulers]
            if is_total_rescaled:
                options = [(epoch_change.count(count), count) for count in counts]
            else:
                options = [(count, epoch_change.count(count)) for count in counts]
            combinations = list(dict.fromkeys(itertools.product(*options)))
            targets = _best_step_counts(optimizer, groups, schedulers, combinations)
            # Recompute only if necessary, because that discards any changes made by the training loop.
            if changed or epoch_change.ratio == 1 or list(targets) != counts:
                _step_to(optimizer, groups, schedulers, targets)


def _copy_groups(optimizer: Optimizer) -> _ParamGroups:
    return [dict(group) for group in optimizer.param_groups]


def _update_groups(
    optimizer: Optimizer, new_groups: _ParamGroups, change_by_key: Mapping[str, VariableDifference]
) -> None:
    """Apply changed settings to the parameter groups of an optimizer that has no scheduler."""
    for index, (group, new_group) in enumerate(zip(optimizer.param_groups, new_groups, strict=False)):
        restored_lr = group.get("lr")
        group.update({key: value for key, value in new_group.items() if key in change_by_key and _is_plain(value)})
        if "lr" not in change_by_key or not isinstance(restored_lr, float):
            continue

        old_initial_lr = change_by_key["lr"].saved
        if isinstance(old_initial_lr, list):
            old_initial_lr = old_initial_lr[index]
        if restored_lr == old_initial_lr or not old_initial_lr:
            group["lr"] = new_group["lr"]
        else:  # preserve any decay that the training loop has applied
            group["lr"] = restored_lr * new_group["lr"] / old_initial_lr


def _best_step_counts(
    optimizer: Optimizer, groups: _ParamGroups, schedulers: _SchedulerStates, options: list[tuple[int, ...]]
) -> tuple[int, ...]:
    """Choose the scheduler step counts that best reproduce the restored learning rates.

    Args:
        optimizer: The restored optimizer.
        groups: The optimizer's parameter groups at the end of setup.
        schedulers: The optimizer's schedulers, each with its state at the end of setup.
        options: The candidates, each with one step count per scheduler.

    Returns:
        The first candidate, unless a later candidate comes much closer.
    """
    restored_factors = _lr_factors(optimizer)
    best = options[0]
    best_distance = math.inf
    saved_groups = _copy_groups(optimizer)
    saved_states = [(scheduler, _copy_state(scheduler)) for scheduler, _ in schedulers]

    if len(options) > 1:
        for targets in options:
            try:
                _step_to(optimizer, groups, schedulers, targets)
            except ValueError:  # the scheduler's cycle ends before the target
                continue
            distance = math.dist(restored_factors, _lr_factors(optimizer))
            if distance + 1e-9 < best_distance / 2:
                best = targets
                best_distance = distance

    _step_to(optimizer, saved_groups, saved_states, tuple(0 for _ in saved_states))
    return best


def _copy_state(scheduler: LRScheduler) -> object:
    return copy.deepcopy(without_code(scheduler.state_dict()))


def _step_to(
    optimizer: Optimizer, groups: _ParamGroups, schedulers: _SchedulerStates, targets: tuple[int, ...]
) -> None:
    """Reset an optimizer's settings and schedulers, and then advance each scheduler to a step count.

    Args:
        optimizer: The optimizer to modify.
        groups: The settings to load into its parameter groups.
        schedulers: The schedulers, each with the state to load.
        targets: The step count that each scheduler must reach.
    """
    for group, new_group in zip(optimizer.param_groups, groups, strict=False):
        group.update({key: value for key, value in new_group.items() if key != "params" and _is_plain(value)})
    for (scheduler, state), target in zip(schedulers, targets, strict=True):
        scheduler.load_state_dict(merge_functions(copy.deepcopy(state), scheduler.state_dict()))
        if isinstance(scheduler, LambdaLR) and target > 0:  # a user checkpoint may have advanced it past the target
            scheduler.last_epoch = min(scheduler.last_epoch, target - 1)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch warns if a scheduler steps before its optimizer
            for _ in range(target - _step_count(scheduler)):
                scheduler.step()


def _lr_factors(optimizer: Optimizer) -> list[float]:
    """Return each parameter group's learning rate relative to its initial learning rate."""
    return [float(group["lr"]) / (float(group.get("initial_lr", 0)) or 1) for group in optimizer.param_groups]


def _step_count(scheduler: LRScheduler) -> int:
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return int(scheduler._schedulers[0].last_epoch)


def _is_plain(value: Any) -> bool:
    if type(value) in (list, tuple):
        return all(map(_is_plain, value))
    return type(value) in (bool, int, float, str)
