"""Give the state of a model's optimizers the form that ``get_state_dict`` of torch returns: by parameter names."""

from __future__ import annotations

from collections.abc import Container, Hashable
from typing import Any, TypeAlias

from lmres.adapters.capture.upgrade import Meta
from lmres.errors import ConfigError
from lmres.export.models import ALL, Model
from lmres.export.stages import Stage, StageItem, Stages

_ParamGroup: TypeAlias = dict[str, Any]
"""An entry of ``param_groups``. Its settings are the user's."""
_WAY_OUT = "--format safetensors exports the model alone"
_BY_PARAMETER = ("params", "param_names")
"""The entries of a group that have one element for each parameter."""


def optimizer_of(stages: Stages, model: Model) -> tuple[dict[str, object] | None, list[str]]:
    """Return the state, None if the model has no optimizer, and notes. Raises ConfigError if it is not whole."""
    if len(model.optimizers) > 1:
        raise ConfigError(f"the state of {model} has {len(model.optimizers)} optimizers, not one; {_WAY_OUT}")
    if model.optimizers:
        return model.optimizers[0], ["the optimizer has the keys that the program's own state_dict gave it"]
    state: dict[str, object] = {}
    groups: dict[Hashable, _ParamGroup] = {}
    notes, unnamed = [], []
    for stage in stages.all if model.parameters else ():
        in_roots = {item for root in stage.meta["roots"] for _, item in root["parameters"]}
        for index, optimizer in enumerate(stage.meta["optimizers"]):
            what = f"optimizer {index} ({optimizer['class']})"
            items = {item for group in optimizer["groups"] for item in group}
            if not any(StageItem(stage, item) in model.parameters for item in items):
                unnamed += [what] if items - in_roots else []
                continue
            _check_whole(stages, stage, index, what, model, in_roots)
            state |= _state(stages, stage, index, model, state)
            for position, group in enumerate(_groups(stages, stage, index, model)):
                # The stages of a pipeline build the same groups, each for its own parameters.
                settings = repr({name: value for name, value in group.items() if name not in _BY_PARAMETER})
                _merge(groups, (position, settings) if len(stages.all) > 1 else len(groups), group)
            if stages.decode(stage, stage.meta["others"][index], what):
                notes.append(f"{what} has state that belongs to no parameter, which is left out")
    if unnamed and not groups:
        raise ConfigError(
            f"{unnamed[0]} steps tensors that are not the model's parameters, as with ZeRO or a copy in higher"
            f" precision, so its state has no names; {_WAY_OUT}"
        )
    notes += [f"{what} steps tensors outside the model, and is left out" for what in unnamed]
    if not groups:
        return None, [f"no optimizer trains model {model}, so the export has no key 'optimizer'"]
    return {"state": state, "param_groups": list(groups.values())}, list(dict.fromkeys(notes))


def _check_whole(stages: Stages, stage: Stage, index: int, what: str, model: Model, in_roots: set[str]) -> None:
    optimizer = stage.meta["optimizers"][index]
    if optimizer["class"] == "ZeroRedundancyOptimizer" or stages.differ(stage, lambda meta: _layout(meta, index)):
        raise ConfigError(f"each rank holds another part of {what}, as with ZeRO, which lmres cannot join; {_WAY_OUT}")
    outside = {
        item for group in optimizer["groups"] for item in group if StageItem(stage, item) not in model.parameters
    }
    if outside - in_roots:
        raise ConfigError(f"{what} also steps tensors that are in no model, so they have no names; {_WAY_OUT}")
    if outside:
        raise ConfigError(f"{what} also trains parameters outside model {model}: give --model {ALL}; or {_WAY_OUT}")


def _layout(meta: Meta, index: int) -> object:
    """Return the parameters of an optimizer, and which of them have a state."""
    if index >= len(meta["optimizers"]):
        return None
    optimizer = meta["optimizers"][index]
    return optimizer["groups"], [entry[:2] for entry in (*optimizer["state"], *meta["changing"][index])]


def _state(stages: Stages, stage: Stage, index: int, model: Model, earlier: Container[str]) -> dict[str, object]:
    optimizer, state = stage.meta["optimizers"][index], {}
    for group, position, encoded in (*optimizer["state"], *stage.meta["changing"][index]):
        name = model.parameters[StageItem(stage, optimizer["groups"][group][position])]
        if name in earlier and len(stages.all) == 1:
            raise ConfigError(f"two optimizers have a state for '{name}', but only one fits; {_WAY_OUT}")
        state[name] = stages.decode(stage, encoded, f"the optimizer's state of {name}")
    return state


def _groups(stages: Stages, stage: Stage, index: int, model: Model) -> list[_ParamGroup]:
    pairs = zip(stage.meta["settings"][index], stage.meta["optimizers"][index]["groups"], strict=True)
    return [
        {
            **stages.decode(stage, settings, "the optimizer's settings", is_compared=False),
            "params": [model.parameters[StageItem(stage, item)] for item in items],
        }
        for settings, items in pairs
    ]


def _merge(groups: dict[Hashable, _ParamGroup], key: Hashable, group: _ParamGroup) -> None:
    known = groups.setdefault(key, group)
    new = [at for at, name in enumerate(group["params"]) if name not in known["params"]] if known is not group else []
    for entry in filter(group.__contains__, _BY_PARAMETER):
        known[entry] = [*known.get(entry, ()), *(group[entry][at] for at in new)]
