"""Let new settings of optimizers and schedulers take effect, although the captured state has the old ones.

The values that the loop has left in them do not show what the user has changed. The values with which they were built
do. Fast-forward has run the schedulers with the new settings, so their present state is kept.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping
from typing import Any

from lmres.adapters.capture.program import without_code
from lmres.adapters.capture.restore import with_code
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.variables.verify import Difference, same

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


def built_settings(engine: ResumeEngine) -> dict[str, Any]:
    """Return the settings with which the program's optimizers and schedulers were built, by a name for messages."""
    return {
        f"{key}{_OF}{kind} {place}": value
        for kind, registry in (("optimizer", engine.optimizers), ("scheduler", engine.schedulers))
        for place, (number, _, _) in enumerate(registry.all())
        for key, value in registry.built.get(number, {}).items()
    }


def changes(then: Mapping[str, Any], now: Mapping[str, Any]) -> list[Difference]:
    paths = [path for path in now if path in then and not same(then[path], now[path])]
    return [Difference(path=path, then=then[path], now=now[path], kind="setting") for path in paths]


def keep(engine: ResumeEngine, changed: Collection[Difference], *, follows_loop: bool) -> Callable[[], None]:
    """Return a function that brings the present settings back after the restore.

    ``follows_loop``: the schedulers stay with the program's loop even if that is not at the restored step."""
    keys = {each.path.partition(_OF)[0] for each in changed}
    groups = [(group, dict(group)) for optimizer in engine.optimizers for group in optimizer.param_groups]
    schedules = [(each, copy.deepcopy(without_code(each.state_dict()))) for each in engine.schedulers]

    def put_back() -> None:
        is_repeated = follows_loop or all(each.last_epoch == state.get("last_epoch") for each, state in schedules)
        for scheduler, state in schedules:
            new = state if is_repeated else scheduler.state_dict() | {key: state[key] for key in keys & state.keys()}
            scheduler.load_state_dict(with_code(new, scheduler.state_dict()))
        for group, present in groups:
            rate, base = group.get("lr"), group.get("initial_lr")
            group.update({k: v for k, v in present.items() if (k in keys or k.endswith("lr")) and _is_plain(v)})
            if not is_repeated and isinstance(rate, float):  # the program has not brought its schedule to this step
                group["lr"] = rate * (group["initial_lr"] / base if base else 1)

    return put_back


def _is_plain(value: Any) -> bool:
    return all(map(_is_plain, value)) if type(value) in (list, tuple) else type(value) in (bool, int, float, str)
