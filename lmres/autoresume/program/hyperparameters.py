"""Apply changed optimizer and scheduler settings after a restore, which loads the old settings.

Training modifies these settings, so their current values do not reveal what the user has changed. Their values at
construction are compared instead. A scheduler with new settings is stepped from its start to the captured position.
"""

import copy
import itertools
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from lmres.adapters.capture.program import without_code
from lmres.adapters.capture.restore import merge_functions
from lmres.adapters.steps.registry import ProgramObjects
from lmres.adapters.steps.settings import (
    PATH_SEPARATOR,
    as_number,
    is_plain,
    named_instances,
    read_hyperparameters,
)
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.variables.nodes import same_value
from lmres.system.warning_filters import ignore_warnings

_RATE_KEYS = ("lr", "base_lrs")
_SCALED_GROUP_KEYS = ("lr", "initial_lr", "max_lr", "min_lr")
_ParamGroups = list[dict[str, Any]]
_Assignment = tuple[Optimizer, int, str, object]
"""An optimizer, the index of one of its parameter groups, a key and its value."""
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


def _assign(holder: Any, key: object, value: Any) -> None:
    """Set an item. A tensor is updated in place, because a compiled graph may refer to it."""
    if isinstance(holder[key], Tensor):
        holder[key].data.fill_(value)
    else:
        holder[key] = value


def key_of(change: VariableDifference) -> str:
    """Return the name of a changed setting within its optimizer or scheduler."""
    return change.path.partition(PATH_SEPARATOR)[0]


def owner_name(change: VariableDifference) -> str:
    """Return the display name of the optimizer or scheduler that has a changed setting."""
    return change.path.partition(PATH_SEPARATOR)[2]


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
        self._schedulers = schedulers
        self._instances = {name: instance for name, instance, _ in named_instances(objects)}
        self._assignments: list[_Assignment] = []
        self._built_keys: dict[int, set[str]] = {}
        for _, instance, built in named_instances(objects):
            if isinstance(instance, Optimizer):
                self._built_keys[id(instance.param_groups)] = set(built)
                self._assignments += self._find_assignments(instance, built)
        self._is_loaded = self.has_progress()
        """Whether the assignments may be those of a user checkpoint, rather than settings of the setup."""

    def has_progress(self) -> bool:
        """Return whether an optimizer or a scheduler has the state of earlier steps."""
        has_state = any(optimizer.state for optimizer, _ in self._initial_groups)
        return has_state or any(_step_count(scheduler) > 0 for scheduler, _ in self._initial_scheduler_states)

    def _owner(self, change: VariableDifference) -> Any:
        return self._instances[owner_name(change)]

    def _schedulers_of(self, optimizer: Optimizer) -> list[LRScheduler]:
        groups = optimizer.param_groups
        return [scheduler for scheduler in self._schedulers if scheduler.optimizer.param_groups is groups]

    def _initial_states_of(self, optimizer: Optimizer) -> _SchedulerStates:
        schedulers = self._schedulers_of(optimizer)
        return [(scheduler, state) for scheduler, state in self._initial_scheduler_states if scheduler in schedulers]

    def learning_rates(self) -> list[object]:
        """Return the current learning rate of each optimizer's first parameter group."""
        return [as_number(optimizer.param_groups[0].get("lr")) for optimizer, groups in self._initial_groups if groups]

    def regroup(self, captured_counts: Sequence[int]) -> list[str]:
        """Give each optimizer whose number of groups has changed the settings of this setup, at the restored step.

        Args:
            captured_counts: The number of groups of each optimizer in the snapshot.

        Returns:
            The display names of these optimizers and their schedulers.
        """
        regrouped = []
        counts = {f"optimizer {index}": count for index, count in enumerate(captured_counts)}
        for optimizer, groups in self._initial_groups:
            name = next((name for name, instance in self._instances.items() if instance is optimizer), "")
            if name not in counts or counts[name] == len(optimizer.param_groups):
                continue
            schedulers = self._initial_states_of(optimizer)
            _step_to(optimizer, groups, schedulers, tuple(_step_count(scheduler) for scheduler, _ in schedulers))
            members = [optimizer, *self._schedulers_of(optimizer)]
            regrouped += [name for name, instance in self._instances.items() if instance in members]
        return regrouped

    def current_value(self, change: VariableDifference) -> object:
        """Return the value that a setting of an optimizer has now, or None for any other change."""
        owner = self._instances.get(owner_name(change))
        return read_hyperparameters(owner).get(key_of(change)) if isinstance(owner, Optimizer) else None

    def update(self, changed: Collection[VariableDifference]) -> list[VariableDifference]:
        """Like ``overwrite``, but also recompute schedules with a new shape. The setup must have loaded no progress."""
        applied = self.overwrite(changed)
        if len(applied) == len(changed):
            return applied

        for optimizer, groups in self._initial_groups:
            if schedulers := self._initial_states_of(optimizer):
                _step_to(optimizer, groups, schedulers, tuple(_step_count(scheduler) for scheduler, _ in schedulers))
        return [change for change in changed if change in applied or self._owner(change) in self._schedulers]

    def overwrite(self, changed: Collection[VariableDifference]) -> list[VariableDifference]:
        """Write new settings into the restored objects, and return the changes that have taken effect.

        Unlike ``apply``, this does not use the state at the end of setup, which a user checkpoint may have replaced. So
        it can scale a schedule, but can reshape only one that is a function of the step, such as ``LambdaLR``.
        """
        applied = []
        rates = {}
        for change in changed:
            owner = self._owner(change)
            key = key_of(change)
            if key in _RATE_KEYS:  # the base rates of a scheduler come later, and take precedence
                optimizer = owner if key == "lr" else owner.optimizer
                if not isinstance(optimizer, Optimizer):
                    continue
                rates[id(optimizer.param_groups)] = optimizer, change
            elif isinstance(owner, Optimizer):
                for group, old, new in _changes_by_group(owner, change):
                    if not same_value(old, new):
                        _assign(group, key, new)
            elif isinstance(owner, ReduceLROnPlateau):
                setattr(owner, key, change.live)
            elif isinstance(owner, LambdaLR) and key not in vars(owner):  # an argument of the schedule's function
                if self._schedulers_of(owner.optimizer) == [owner]:
                    _evaluate_schedule(owner)
            else:
                continue
            applied.append(change)

        for optimizer, change in rates.values():
            self._rescale(optimizer, change)
        return applied

    def _rescale(self, optimizer: Optimizer, change: VariableDifference) -> None:
        """Give an optimizer new base learning rates, and preserve the decay that training has applied to them.

        A limit such as ``min_lr`` is scaled too, unless the optimizer was built with it. It is then a separate setting.
        """
        schedulers = self._schedulers_of(optimizer)
        own_keys = self._built_keys.get(id(optimizer.param_groups), set()) - {"lr", "initial_lr"}
        for index, (group, old, new) in enumerate(_changes_by_group(optimizer, change)):
            if old == new:
                continue
            base = as_number(group.get("initial_lr", old))
            rates = {key: as_number(group[key]) for key in _SCALED_GROUP_KEYS if key in group and key not in own_keys}
            for key, rate in rates.items():
                _assign(group, key, new if rate == base or not base else new * (rate / base))
            for scheduler in schedulers:
                if index < len(getattr(scheduler, "base_lrs", ())):
                    _assign(scheduler.base_lrs, index, new)

        if len(schedulers) == 1 and isinstance(schedulers[0], LambdaLR):
            _evaluate_schedule(schedulers[0])
        for scheduler in schedulers:
            scheduler._last_lr = [group["lr"] for group in optimizer.param_groups]

    def _find_assignments(self, optimizer: Optimizer, built: Mapping[str, Any]) -> Iterator[_Assignment]:
        """Yield the settings of parameter groups that come from neither the constructor nor a scheduler."""
        groups = optimizer.param_groups
        scheduled = []
        cycles_momentum = False
        for scheduler in self._schedulers_of(optimizer):
            if isinstance(rates := getattr(scheduler, "_last_lr", None), list):
                scheduled += rates
            cycles_momentum |= bool(getattr(scheduler, "cycle_momentum", False))

        for key, values in built.items():
            initial_values = values if len(groups) > 1 and isinstance(values, list) else [values]
            for index, (group, initial) in enumerate(zip(groups, initial_values, strict=False)):
                value = group.get(key)
                if not is_plain(value) or same_value(value, initial):
                    continue
                if not ((key == "lr" and value in scheduled) or (cycles_momentum and key in ("momentum", "betas"))):
                    yield optimizer, index, key, value

    def apply_assignments(
        self, is_edited: Callable[[str, object, object], bool], changed: Collection[VariableDifference]
    ) -> list[VariableDifference]:
        """Repeat new assignments of the setup to parameter groups, such as ``group["lr"] = 1e-4``, and return them.

        Args:
            is_edited: Called with a key, its restored value and the setup's value. Returns whether that is an edit.
            changed: The settings that differ already at construction. A user checkpoint may have reassigned these.
        """
        changed_keys = set(map(key_of, changed))
        applied = []
        for optimizer, index, key, value in self._assignments:
            group = optimizer.param_groups[index]
            restored = group.get(key)
            if key not in changed_keys and not same_value(restored, value) and is_edited(key, restored, value):
                applied.append(VariableDifference(f"{key} of parameter group {index}", restored, value))
                group[key] = value
        return applied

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
        change_by_key = {key_of(change): change for change in changed}
        integer_changes = [change for change in changed if type(change.saved) is int and type(change.live) is int]
        ratios = [change.live / change.saved for change in integer_changes if change.saved]
        if not is_total_rescaled:
            is_total_rescaled = any(math.isclose(ratio, epoch_change.ratio, rel_tol=0.05) for ratio in ratios)

        for optimizer, groups in self._initial_groups:
            schedulers = self._initial_states_of(optimizer)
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
            if changed or epoch_change.ratio == 1 or list(targets) != counts:
                assigned = [key for owner, _, key, _ in self._assignments if owner is optimizer and not self._is_loaded]
                _recompute(optimizer, groups, schedulers, targets, [*change_by_key, *assigned])


def _changes_by_group(optimizer: Optimizer, change: VariableDifference) -> Iterator[tuple[dict[str, Any], Any, Any]]:
    """Yield each parameter group with the old and the new value of a setting."""
    groups = optimizer.param_groups
    is_per_group = isinstance(change.live, list) and (len(groups) > 1 or key_of(change) == "base_lrs")
    if is_per_group and isinstance(change.saved, list):
        return zip(groups, change.saved, change.live, strict=False)
    return iter([(groups[0], change.saved, change.live)])


def _evaluate_schedule(scheduler: LambdaLR) -> None:
    """Set the learning rates to the values of the scheduler's functions at its current step."""
    groups = scheduler.optimizer.param_groups
    for group, base, function in zip(groups, scheduler.base_lrs, scheduler.lr_lambdas, strict=False):
        _assign(group, "lr", base * function(scheduler.last_epoch))
    scheduler._last_lr = [group["lr"] for group in groups]


def _copy_groups(optimizer: Optimizer) -> _ParamGroups:
    return [dict(group) for group in optimizer.param_groups]


def _update_groups(
    optimizer: Optimizer, new_groups: _ParamGroups, change_by_key: Mapping[str, VariableDifference]
) -> None:
    """Apply changed settings to the parameter groups of an optimizer that has no scheduler."""
    for index, (group, new_group) in enumerate(zip(optimizer.param_groups, new_groups, strict=False)):
        restored_lr = group.get("lr")
        group.update({key: value for key, value in new_group.items() if key in change_by_key and is_plain(value)})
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
        group.update({key: value for key, value in new_group.items() if key != "params" and is_plain(value)})
    for (scheduler, state), target in zip(schedulers, targets, strict=True):
        scheduler.load_state_dict(merge_functions(copy.deepcopy(state), scheduler.state_dict()))
        if isinstance(scheduler, LambdaLR) and target > 0:  # a user checkpoint may have advanced it past the target
            scheduler.last_epoch = min(scheduler.last_epoch, target - 1)
        with ignore_warnings():  # torch warns if a scheduler steps before its optimizer
            for _ in range(target - _step_count(scheduler)):
                scheduler.step()


def _recompute(
    optimizer: Optimizer,
    groups: _ParamGroups,
    schedulers: _SchedulerStates,
    targets: tuple[int, ...],
    changed_keys: Collection[str],
) -> None:
    """Run ``_step_to`` on a restored optimizer, but keep what the loop has assigned and no new setting concerns."""
    restored_groups = _copy_groups(optimizer)
    restored_schedules = [_describe_schedule(scheduler) for scheduler, _ in schedulers]
    _step_to(optimizer, groups, schedulers, targets)

    schedules = [_describe_schedule(scheduler) for scheduler, _ in schedulers]
    is_same_schedule = None not in schedules and schedules == restored_schedules and "lr" not in changed_keys
    for group, initial, restored in zip(optimizer.param_groups, groups, restored_groups, strict=False):
        for key, value in restored.items():
            if key == "params" or key in changed_keys or not is_plain(value):
                continue
            is_scheduled = key in _SCALED_GROUP_KEYS or not same_value(group.get(key), initial.get(key))
            if not is_scheduled or (is_same_schedule and key == "lr"):
                group[key] = value
    if is_same_schedule:
        for scheduler, _ in schedulers:
            scheduler._last_lr = [group["lr"] for group in optimizer.param_groups]


def _describe_schedule(scheduler: LRScheduler) -> str | None:
    """Return the settings and the position of a schedule, or None if it also depends on the program's code."""
    state = {key: value for key, value in vars(scheduler).items() if key not in ("optimizer", "_last_lr")}
    is_closed = type(scheduler).__module__ == LRScheduler.__module__ and not {"lr_lambdas", "_schedulers"} & set(state)
    return repr(sorted(state.items())) if is_closed else None


def _lr_factors(optimizer: Optimizer) -> list[float]:
    """Return each parameter group's learning rate relative to its initial learning rate."""
    return [float(group["lr"]) / (float(group.get("initial_lr", 0)) or 1) for group in optimizer.param_groups]


def _step_count(scheduler: LRScheduler) -> int:
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return int(scheduler._schedulers[0].last_epoch)
