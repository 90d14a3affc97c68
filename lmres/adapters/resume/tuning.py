"""Let new settings of optimizers and schedulers take effect, although the captured state has the old ones.

The values that the loop has left in them do not show what the user has changed. The values with which they were built
do. A schedule with new settings is stepped from its beginning to where the captured one was.
"""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from lmres.adapters.capture.program import without_code
from lmres.adapters.capture.restore import with_code
from lmres.adapters.resume.registry import ProgramObjects
from lmres.adapters.variables.compare import Difference
from lmres.adapters.variables.nodes import same

_OF = " of "


def settings_of(built: Any) -> dict[str, Any]:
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


def built_settings(objects: ProgramObjects) -> dict[str, Any]:
    """Return the settings with which the program's optimizers and schedulers were built, by a name for messages."""
    return {
        f"{key}{_OF}{kind} {place}": value
        for kind, registry in (("optimizer", objects.optimizers), ("scheduler", objects.schedulers))
        for place, (number, _, _) in enumerate(registry.all())
        for key, value in registry.built.get(number, {}).items()
    }


def changes(then: Mapping[str, Any], now: Mapping[str, Any]) -> list[Difference]:
    return [Difference(path, then[path], now[path]) for path in now if path in then and not same(then[path], now[path])]


class Tuning:
    """Create it at the end of the set-up. ``found``: all objects that the program holds."""

    def __init__(self, objects: ProgramObjects, found: Iterable[Any]) -> None:
        self._groups = [(each, [dict(group) for group in each.param_groups]) for each in objects.optimizers]
        schedules = [
            each for each in found if issubclass(type(each), LRScheduler) and not isinstance(each, ReduceLROnPlateau)
        ]
        inner = {id(part) for each in schedules for part in getattr(each, "_schedulers", ())}
        self._schedules = [
            (each, copy.deepcopy(without_code(each.state_dict()))) for each in schedules if id(each) not in inner
        ]

    def apply(self, changed: Collection[Difference], stretch: float) -> None:
        """Call it after the restore. ``stretch``: how many steps an epoch has now for each that it had. A schedule
        whose length has followed it continues at the same part of its way."""
        keys = {each.path.partition(_OF)[0]: each for each in changed}
        lengths = [each for each in changed if type(each.then) is type(each.now) is int and each.then]
        stretch = stretch if any(math.isclose(each.now / each.then, stretch, rel_tol=0.05) for each in lengths) else 1
        for optimizer, groups in self._groups:
            is_scheduled = any(each.optimizer is optimizer for each, _ in self._schedules)
            for number, (group, fresh) in enumerate(zip(optimizer.param_groups, groups, strict=False)):
                rate = group.get("lr")
                group.update(
                    {k: v for k, v in fresh.items() if (k in keys or (is_scheduled and k != "params")) and _is_plain(v)}
                )
                if "lr" in keys and not is_scheduled and isinstance(rate, float):  # the loop may have lowered it
                    then = keys["lr"].then[number] if isinstance(keys["lr"].then, list) else keys["lr"].then
                    group["lr"] = fresh["lr"] if rate == then or not then else rate * fresh["lr"] / then
        for schedule, fresh in self._schedules:
            goal = round(_steps_of(schedule) * stretch)
            schedule.load_state_dict(with_code(copy.deepcopy(fresh), schedule.state_dict()))
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # that it steps before its optimizer
                for _ in range(goal - _steps_of(schedule)):
                    schedule.step()


def _steps_of(schedule: Any) -> int:
    return int(schedule.last_epoch if hasattr(schedule, "last_epoch") else schedule._schedulers[0].last_epoch)


def _is_plain(value: Any) -> bool:
    return all(map(_is_plain, value)) if type(value) in (list, tuple) else type(value) in (bool, int, float, str)
