"""Let new settings of optimizers and schedulers take effect, although the snapshot has the old ones.

The values that the loop has left in them do not show what the user has changed. The values with which they were built
do. A schedule with new settings is stepped from its beginning to where the captured one was.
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
    """How an epoch has changed: its batches then and now, and how many of them are done."""

    length: float = 1
    new_length: float = 1
    done: int = 0
    new_done: int = 0

    @property
    def ratio(self) -> float:
        return self.new_length / self.length

    def count(self, steps: int) -> int:
        """Return the steps after which epochs of the new length are at the same place."""
        for first_step in (0, 1):  # a program may count from either
            epochs, remainder = divmod(steps - first_step - self.done, self.length)
            if epochs >= 0 and not remainder:  # then the count ends with the last epoch, and not one step beside it
                return round(epochs * self.new_length) + self.new_done + first_step
        return int(steps * self.ratio)


def read_hyperparameters(instance: Optimizer | LRScheduler) -> dict[str, object]:
    """Return the plain settings of a new scheduler, or of each group of a new optimizer."""
    groups = getattr(instance, "param_groups", None)
    if groups:
        settings = {key: [group.get(key) for group in groups] for key in groups[0] if not str(key).startswith("param")}
        settings = {key: values[0] if len(values) == 1 else values for key, values in settings.items()}
    else:
        settings = {key: value for key, value in vars(instance).items() if not key.startswith(("_", "last_"))}
        for function in settings.get("lr_lambdas", ()):  # as Transformers makes its schedules
            settings |= getattr(function, "keywords", {})
    return {key: copy.copy(value) for key, value in settings.items() if _is_plain(value)}


def initial_settings(objects: ProgramObjects) -> dict[str, object]:
    """Return the settings with which the program's optimizers and schedulers were built, by a name for messages."""
    settings = {}
    for kind, registry in (("optimizer", objects.optimizers), ("scheduler", objects.schedulers)):
        for index, (number, _, _) in enumerate(registry.entries()):
            for key, value in registry.initial_settings.get(number, {}).items():
                settings[f"{key}{_PATH_SEPARATOR}{kind} {index}"] = value
    return settings


def diff_settings(old: Mapping[str, object], new: Mapping[str, object]) -> list[VariableDifference]:
    differing = (path for path in new if path in old and not same_value(old[path], new[path]))
    return [VariableDifference(path, old[path], new[path]) for path in differing]


def is_step_scheduler(value: object) -> bool:
    """Return whether this is a scheduler whose rate depends only on its count."""
    return issubclass(type(value), LRScheduler) and not isinstance(value, ReduceLROnPlateau)


class HyperparameterUpdater:
    """The optimizers and schedulers as the set-up has built them. Create it at the end of the set-up. ``found``: all
    objects that the program holds."""

    def __init__(self, objects: ProgramObjects, reachable_objects: Iterable[Any]) -> None:
        schedulers = list(filter(is_step_scheduler, reachable_objects))
        # A scheduler may hold a wrapper of the optimizer, which has the same groups.
        candidates = [scheduler.optimizer for scheduler in schedulers] + list(objects.optimizers)
        optimizers = {id(optimizer.param_groups): optimizer for optimizer in candidates}
        self._initial_groups = [(optimizer, _copy_groups(optimizer)) for optimizer in optimizers.values()]

        nested_ids = {id(child) for scheduler in schedulers for child in getattr(scheduler, "_schedulers", ())}
        outermost = [scheduler for scheduler in schedulers if id(scheduler) not in nested_ids]
        self._initial_scheduler_states = [(scheduler, _copy_state(scheduler)) for scheduler in outermost]

    def apply(
        self, changed: Collection[VariableDifference], epoch_change: EpochChange, *, is_total_rescaled: bool = False
    ) -> None:
        """Call it after the restore. ``has_total``: a number of steps in the program's variables has followed the
        ``stretch``.

        A schedule whose length has followed it continues at the same part of its way, and any other at the same step.
        A function may hide its length. So both are tried, and the learning rate shows which is right."""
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
            if changed or epoch_change.ratio == 1 or list(targets) != counts:  # else a change by the loop would be lost
                _step_to(optimizer, groups, schedulers, targets)


def _copy_groups(optimizer: Optimizer) -> _ParamGroups:
    return [dict(group) for group in optimizer.param_groups]


def _update_groups(
    optimizer: Optimizer, new_groups: _ParamGroups, change_by_key: Mapping[str, VariableDifference]
) -> None:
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
        else:  # the loop may have lowered it
            group["lr"] = restored_lr * new_group["lr"] / old_initial_lr


def _best_step_counts(
    optimizer: Optimizer, groups: _ParamGroups, schedulers: _SchedulerStates, options: list[tuple[int, ...]]
) -> tuple[int, ...]:
    """Return the first of these counts for the schedules, unless others come much nearer to the present rates."""
    restored_factors = _lr_factors(optimizer)
    best = options[0]
    best_distance = math.inf
    saved_groups = _copy_groups(optimizer)
    saved_states = [(scheduler, _copy_state(scheduler)) for scheduler, _ in schedulers]

    if len(options) > 1:
        for targets in options:
            try:
                _step_to(optimizer, groups, schedulers, targets)
            except ValueError:  # a cycle ends before that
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
    """Load these groups and states, and step each schedule on until its goal."""
    for group, new_group in zip(optimizer.param_groups, groups, strict=False):
        group.update({key: value for key, value in new_group.items() if key != "params" and _is_plain(value)})
    for (scheduler, state), target in zip(schedulers, targets, strict=True):
        scheduler.load_state_dict(merge_functions(copy.deepcopy(state), scheduler.state_dict()))
        if isinstance(scheduler, LambdaLR) and target > 0:  # the program's own checkpoint may have put it further
            scheduler.last_epoch = min(scheduler.last_epoch, target - 1)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that it steps before its optimizer
            for _ in range(target - _step_count(scheduler)):
                scheduler.step()


def _lr_factors(optimizer: Optimizer) -> list[float]:
    return [float(group["lr"]) / (float(group.get("initial_lr", 0)) or 1) for group in optimizer.param_groups]


def _step_count(scheduler: LRScheduler) -> int:
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return int(scheduler._schedulers[0].last_epoch)


def _is_plain(value: Any) -> bool:
    if type(value) in (list, tuple):
        return all(map(_is_plain, value))
    return type(value) in (bool, int, float, str)
