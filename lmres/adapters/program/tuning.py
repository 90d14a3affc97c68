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
from lmres.adapters.capture.restore import with_code
from lmres.adapters.program.registry import ProgramObjects
from lmres.adapters.variables.compare import VariableDifference
from lmres.adapters.variables.nodes import same

_OF = " of "
_Groups = list[dict[str, Any]]
_Schedules = list[tuple[LRScheduler, object]]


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
        for first in (0, 1):  # a program may count from either
            epochs, rest = divmod(steps - first - self.done, self.length)
            if epochs >= 0 and not rest:  # then the count ends with the last epoch, and not one step beside it
                return round(epochs * self.new_length) + self.new_done + first
        return int(steps * self.ratio)


def settings_of(built: Optimizer | LRScheduler) -> dict[str, object]:
    """Return the plain settings of a new scheduler, or of each group of a new optimizer."""
    groups = getattr(built, "param_groups", None)
    if groups:
        found = {key: [group.get(key) for group in groups] for key in groups[0] if not str(key).startswith("param")}
        found = {key: values[0] if len(values) == 1 else values for key, values in found.items()}
    else:
        found = {key: value for key, value in vars(built).items() if not key.startswith(("_", "last_"))}
        for function in found.get("lr_lambdas", ()):  # as Transformers makes its schedules
            found |= getattr(function, "keywords", {})
    return {key: copy.copy(value) for key, value in found.items() if _is_plain(value)}


def built_settings(objects: ProgramObjects) -> dict[str, object]:
    """Return the settings with which the program's optimizers and schedulers were built, by a name for messages."""
    return {
        f"{key}{_OF}{kind} {place}": value
        for kind, registry in (("optimizer", objects.optimizers), ("scheduler", objects.schedulers))
        for place, (number, _, _) in enumerate(registry.all())
        for key, value in registry.built.get(number, {}).items()
    }


def changes(then: Mapping[str, object], now: Mapping[str, object]) -> list[VariableDifference]:
    differing = (path for path in now if path in then and not same(then[path], now[path]))
    return [VariableDifference(path, then[path], now[path]) for path in differing]


def is_schedule(thing: object) -> bool:
    """Return whether this is a scheduler whose rate depends only on its count."""
    return issubclass(type(thing), LRScheduler) and not isinstance(thing, ReduceLROnPlateau)


class Tuning:
    """The optimizers and schedulers as the set-up has built them. Create it at the end of the set-up. ``found``: all
    objects that the program holds."""

    def __init__(self, objects: ProgramObjects, found: Iterable[Any]) -> None:
        schedules = list(filter(is_schedule, found))
        # A scheduler may hold a wrapper of the optimizer, which has the same groups.
        optimizers = {id(each.param_groups): each for each in (*(s.optimizer for s in schedules), *objects.optimizers)}
        self._groups = [(each, [dict(group) for group in each.param_groups]) for each in optimizers.values()]
        inner = {id(part) for each in schedules for part in getattr(each, "_schedulers", ())}
        self._schedules = [(each, _state_of(each)) for each in schedules if id(each) not in inner]

    def apply(self, changed: Collection[VariableDifference], stretch: EpochChange, *, has_total: bool = False) -> None:
        """Call it after the restore. ``has_total``: a number of steps in the program's variables has followed the
        ``stretch``.

        A schedule whose length has followed it continues at the same part of its way, and any other at the same step.
        A function may hide its length. So both are tried, and the learning rate shows which is right."""
        keys = {each.path.partition(_OF)[0]: each for each in changed}
        ratios = [each.now / each.then for each in changed if type(each.then) is type(each.now) is int and each.then]
        has_total = has_total or any(math.isclose(each, stretch.ratio, rel_tol=0.05) for each in ratios)
        for optimizer, groups in self._groups:
            schedules = [each for each in self._schedules if each[0].optimizer.param_groups is optimizer.param_groups]
            if schedules:
                counts = [_steps_of(each) for each, _ in schedules]
                options = [(stretch.count(n), n) if has_total else (n, stretch.count(n)) for n in counts]
                goals = _nearest(optimizer, groups, schedules, list(dict.fromkeys(itertools.product(*options))))
                if changed or stretch.ratio == 1 or list(goals) != counts:  # else a change by the loop would be lost
                    _step_to(optimizer, groups, schedules, goals)
                continue
            for number, (group, fresh) in enumerate(zip(optimizer.param_groups, groups, strict=False)):
                rate = group.get("lr")
                group.update({k: v for k, v in fresh.items() if k in keys and _is_plain(v)})
                if "lr" in keys and isinstance(rate, float):  # the loop may have lowered it
                    if isinstance(keys["lr"].then, list):
                        then = keys["lr"].then[number]
                    else:
                        then = keys["lr"].then
                    group["lr"] = fresh["lr"] if rate == then or not then else rate * fresh["lr"] / then


def _nearest(
    optimizer: Optimizer, groups: _Groups, schedules: _Schedules, options: list[tuple[int, ...]]
) -> tuple[int, ...]:
    """Return the first of these counts for the schedules, unless others come much nearer to the present rates."""
    then = _factors(optimizer)
    best = options[0]
    least = math.inf
    present = [dict(group) for group in optimizer.param_groups]
    states = [(each, _state_of(each)) for each, _ in schedules]
    for goals in options if len(options) > 1 else ():
        try:
            _step_to(optimizer, groups, schedules, goals)
        except ValueError:  # a cycle ends before that
            continue
        if (distance := math.dist(then, _factors(optimizer))) + 1e-9 < least / 2:
            best = goals
            least = distance
    _step_to(optimizer, present, states, tuple(0 for _ in states))
    return best


def _state_of(schedule: LRScheduler) -> object:
    return copy.deepcopy(without_code(schedule.state_dict()))


def _step_to(optimizer: Optimizer, groups: _Groups, schedules: _Schedules, goals: tuple[int, ...]) -> None:
    """Load these groups and states, and step each schedule on until its goal."""
    for group, fresh in zip(optimizer.param_groups, groups, strict=False):
        group.update({k: v for k, v in fresh.items() if k != "params" and _is_plain(v)})
    for (schedule, state), goal in zip(schedules, goals, strict=True):
        schedule.load_state_dict(with_code(copy.deepcopy(state), schedule.state_dict()))
        if isinstance(schedule, LambdaLR) and goal > 0:  # the program's own checkpoint may have put it further
            schedule.last_epoch = min(schedule.last_epoch, goal - 1)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that it steps before its optimizer
            for _ in range(goal - _steps_of(schedule)):
                schedule.step()


def _factors(optimizer: Optimizer) -> list[float]:
    return [float(group["lr"]) / (float(group.get("initial_lr", 0)) or 1) for group in optimizer.param_groups]


def _steps_of(schedule: LRScheduler) -> int:
    return int(schedule.last_epoch if hasattr(schedule, "last_epoch") else schedule._schedulers[0].last_epoch)


def _is_plain(value: Any) -> bool:
    if type(value) in (list, tuple):
        return all(map(_is_plain, value))
    return type(value) in (bool, int, float, str)
