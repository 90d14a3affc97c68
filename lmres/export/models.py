"""Find the models in a step, with the names of their ``state_dict``, and choose the one to export. The state of its
optimizers gets the form that ``get_state_dict`` of torch returns: by parameter names.

A model is a root of the snapshot, or a dictionary of tensors in a state that the program has added. In a pipeline the
ranks have different roots. Then the model is all that they train, and a name that several stages have must mean the
same bytes.
"""

from __future__ import annotations

from collections.abc import Container, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, TypeAlias, TypeVar

import msgspec

from lmres.adapters.capture.program import WRAPPED
from lmres.adapters.capture.state import ModelNames
from lmres.adapters.capture.stored import RootMeta, StoredMeta
from lmres.errors import ConfigError
from lmres.export.stages import Stage, StageItem, Stages, WholeTensor
from lmres.system.words import first_few

T = TypeVar("T")
ALL = "all"
_FSDP1 = ("_fsdp_wrapped_module", "_flat_param")
_OLD_FORMAT = (
    "a release before 0.5.0 wrote this step. It did not record which buffers are persistent (all are exported), the"
    " second name of a module that is registered twice, or the config.json of a model of Transformers"
)
_ParamGroup: TypeAlias = dict[str, Any]
"""An entry of ``param_groups``. Its settings are the user's."""
_WAY_OUT = "--format safetensors exports the model alone"
_BY_PARAMETER = ("params", "param_names")
"""The entries of a group that have one element for each parameter."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Model:
    """A model that can be exported.

    ``name``, ``kind``: what ``--model`` accepts. ``parameters``: the first name of each item that is one.
    ``files``: see ``ModelNames``. ``refusal``: why its tensors are only pieces. ``optimizers``: the dictionaries of
    optimizers beside it in an added state.
    """

    name: str
    kind: str
    tensors: Mapping[str, WholeTensor]
    parameters: Mapping[StageItem, str] = field(default_factory=dict)
    files: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    refusal: str = ""
    optimizers: tuple[dict[str, object], ...] = ()

    def __str__(self) -> str:
        if self.kind:
            return f"{self.name} ({self.kind})"
        return self.name


def choose_model(stages: Stages, name: str | None, submodule: str | None) -> Model:
    """Return the model that is meant. Raises ConfigError."""
    roots = [_roots(stages, stage) for stage in stages.all]
    trained = {StageItem(stage, item) for stage in stages.all for item in stage.trained}
    main = [[root for root in of_stage if root.parameters.keys() & trained] or of_stage for of_stage in roots]
    if len(stages.all) > 1:
        note = f"the model is joined from {len(stages.all)} groups of ranks, which hold different parts of it"
        roots = [[_joined(stages, "0", [root for of_stage in main for root in of_stage], note)]]
        main = roots
    added = list(_added(stages, stages.all[0]))
    models = [*roots[0], *added]
    if name == ALL and roots[0]:
        found = [_joined(stages, ALL, [_moved(root, "", f"{at}.") for at, root in enumerate(roots[0])])]
    elif name is None:
        found = main[0] or added
    else:
        found = [m for m in models if m.name == name] or [m for m in models if name in (m.kind, m.name.split(".")[-1])]
    if not models:
        raise ConfigError("this step holds no model: no module with parameters, and no dictionary of tensors")
    if len(found) != 1:
        if name is not None:
            problem = f"--model {name} fits {len(found)} models"
        else:
            problem = "this step has several models"
        every = f", or {ALL}" if len(roots[0]) > 1 else ""
        raise ConfigError(f"{problem}; give --model with one of: {first_few(models)}{every}")
    model = found[0]
    if submodule is not None:
        part = _moved(model, f"{submodule}.", "")
        if not part.tensors:
            children = dict.fromkeys(key.partition(".")[0] for key in model.tensors if "." in key)
            raise ConfigError(f"--submodule: model {model} has no {submodule!r}; its parts: {first_few(children)}")
        model = replace(part, name=f"{model.name}.{submodule}", kind="")
    if model.refusal:
        raise ConfigError(f"{model.refusal}, which lmres cannot join: export with the framework's own tools")
    if stages.has_others:
        model = replace(model, notes=(*model.notes, "other ranks have other parameters, which are left out"))
    if name is None and len(models) > 1:
        others = first_few(each for each in models if each is not found[0])
        model = replace(model, notes=(*model.notes, f"--model selects another one: {others}"))
    return model


def _roots(stages: Stages, stage: Stage) -> list[Model]:
    """Return the roots with parameters, but not those that are a part of another one."""
    items = [{item for _, item in root["parameters"]} for root in stage.meta["roots"]]
    kept = [at for at, own in enumerate(items) if own and own not in items[:at] and not any(own < o for o in items)]
    return [_root(stages, stage, str(number), at) for number, at in enumerate(kept)]


def _root(stages: Stages, stage: Stage, number: str, index: int) -> Model:
    root = stage.meta["roots"][index]
    naming = msgspec.convert(stage.meta["state_dicts"][index], ModelNames)
    wrapped = set(naming.wrapped)
    transient = set(naming.transient or ())
    tensors: dict[str, WholeTensor] = {}
    parameters: dict[StageItem, str] = {}
    for is_parameter, pairs in ((True, root["parameters"]), (False, root["buffers"])):
        for path, item in pairs:
            if path not in transient:
                name = _unwrapped(path, wrapped)
                held = StageItem(stage, item)
                # Replicas keep running statistics of their own. DDP takes those of its first rank, too.
                tensors[name] = stages.whole((held,), name, is_compared=is_parameter, shape=naming.shapes.get(path))
                if is_parameter:
                    parameters.setdefault(held, name)
    for at, prefix, value, _ in stage.meta["extra_states"]:
        if at == index and isinstance(value, dict) and "tensor" in value:
            name = _unwrapped(f"{prefix}_extra_state", wrapped)
            tensors[name] = stages.decode(stage, value, name, is_compared=False)
    for paths in naming.aliases:
        alias, first = (_unwrapped(path, wrapped) for path in paths)
        tensors |= {alias + name.removeprefix(first): t for name, t in tensors.items() if name.startswith(first)}
    return Model(
        name=number,
        kind=naming.kind,
        tensors=tensors,
        parameters=parameters,
        files={_unwrapped(prefix, wrapped): files for prefix, files in naming.files.items()},
        notes=(*naming.remarks, *[_OLD_FORMAT] * (naming.transient is None)),
        refusal=_refusal(root, [tensors[name] for name in parameters.values()]),
    )


def _unwrapped(path: str, wrapped: set[str]) -> str:
    """Return a name or a prefix without the parts that wrappers have added."""
    parts = path.split(".")
    prefixes = (".".join(parts[: at + 1]) + "." for at in range(len(parts)))
    return ".".join(p for p, prefix in zip(parts, prefixes, strict=True) if p not in WRAPPED and prefix not in wrapped)


def _refusal(root: RootMeta, parameters: Sequence[WholeTensor]) -> str:
    """Name the layouts that have lost the shapes. With a single rank, no comparison would show that."""
    if any(part in _FSDP1 for path, _ in root["parameters"] for part in path.split(".")):
        return "FSDP1 keeps the parameters as flat pieces"
    if root["class"] == "DeepSpeedEngine" and all(len(each.shape) == 1 for each in parameters):
        return "DeepSpeed's ZeRO 3 keeps the parameters as flat pieces"
    return ""


def _added(stages: Stages, stage: Stage) -> Iterator[Model]:
    for name, encoded in stage.meta.get("states", ()):
        found = list(_dictionaries(name, stages.decode(stage, encoded, name)))
        optimizers = tuple(each for _, each in found if _is_optimizer(each))
        for path, tensors in found:
            if not _is_optimizer(tensors) and any(each.dtype.is_floating_point for each in tensors.values()):
                names = [_unwrapped(key, set()) for key in tensors]
                while all(each.startswith("module.") for each in names):
                    names = [each.removeprefix("module.") for each in names]
                renamed = dict(zip(names, tensors.values(), strict=True))
                yield Model(name=path, kind="", tensors=renamed, optimizers=optimizers)


def _dictionaries(path: str, value: object) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the parts of a value that look like the ``state_dict`` of a model or an optimizer."""
    if isinstance(value, dict):
        if _is_optimizer(value) or (value and all(type(k) is str and type(v) is WholeTensor for k, v in value.items())):
            yield path, value
            return
        for key, part in value.items():
            yield from _dictionaries(f"{path}.{key}", part)
    elif isinstance(value, (list, tuple)):
        for at, part in enumerate(value):
            yield from _dictionaries(f"{path}.{at}", part)


def _is_optimizer(value: Container[object]) -> bool:
    return "state" in value and "param_groups" in value


def _moved(model: Model, old: str, new: str) -> Model:
    """Return what is below the prefix ``old``, below ``new``."""

    def moved(by_name: Mapping[str, T]) -> dict[str, T]:
        return {new + name.removeprefix(old): each for name, each in by_name.items() if name.startswith(old)}

    parameters = {held: new + name.removeprefix(old) for held, name in model.parameters.items() if name.startswith(old)}
    return replace(model, tensors=moved(model.tensors), parameters=parameters, files=moved(model.files))


def _joined(stages: Stages, name: str, parts: Sequence[Model], *notes: str) -> Model:
    by_name: dict[str, list[WholeTensor]] = {}
    for part in parts:
        for key, whole in part.tensors.items():
            by_name.setdefault(key, []).append(whole)
    return Model(
        name=name,
        kind=", ".join(dict.fromkeys(part.kind for part in parts)),
        tensors={key: stages.same(wholes) for key, wholes in by_name.items()},
        parameters={held: key for part in reversed(parts) for held, key in part.parameters.items()},
        files={prefix: files for part in parts for prefix, files in part.files.items()},
        notes=tuple(dict.fromkeys([*notes, *(note for part in parts for note in part.notes)])),
        refusal=next((part.refusal for part in parts if part.refusal), ""),
    )


def optimizer_of(stages: Stages, model: Model) -> tuple[dict[str, object] | None, list[str]]:
    """Return the state, None if the model has no optimizer, and notes. Raises ConfigError if it is not whole."""
    if len(model.optimizers) > 1:
        raise ConfigError(f"the state of {model} has {len(model.optimizers)} optimizers, not one; {_WAY_OUT}")
    if model.optimizers:
        return model.optimizers[0], ["the optimizer has the keys that the program's own state_dict gave it"]
    state: dict[str, object] = {}
    groups: dict[Hashable, _ParamGroup] = {}
    notes = []
    unnamed = []
    for stage in stages.all if model.parameters else ():
        for index, optimizer in enumerate(stage.meta["optimizers"]):
            what = f"optimizer {index} ({optimizer['class']})"
            items = {item for group in optimizer["groups"] for item in group}
            if not any(StageItem(stage, item) in model.parameters for item in items):
                unnamed += [what] if items - stage.in_models else []
                continue
            names = _names(stages, stage, index, what, model)
            earlier = set(state)
            for number, position, encoded in (*optimizer["state"], *stage.meta["changing"][index]):
                name = names[number][position]
                if name in earlier and len(stages.all) == 1:
                    raise ConfigError(f"two optimizers have a state for '{name}', but only one fits; {_WAY_OUT}")
                state[name] = stages.decode(stage, encoded, f"the optimizer's state of {name}")
            for position, encoded in enumerate(stage.meta["settings"][index]):
                group = stages.decode(stage, encoded, "the optimizer's settings", is_compared=False)
                group["params"] = names[position]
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


def _names(stages: Stages, stage: Stage, index: int, what: str, model: Model) -> list[list[str]]:
    """Return the names of an optimizer's parameters, group by group. Raises ConfigError if it is not whole."""
    optimizer = stage.meta["optimizers"][index]
    first = _layout(stage.meta, index)
    differs = any(_layout(stages.stored.header(rank).meta, index) != first for rank in stage.ranks)
    if optimizer["class"] == "ZeroRedundancyOptimizer" or differs:
        raise ConfigError(f"each rank holds another part of {what}, as with ZeRO, which lmres cannot join; {_WAY_OUT}")
    outside = {item for item in chain(*optimizer["groups"]) if StageItem(stage, item) not in model.parameters}
    if outside - stage.in_models:
        raise ConfigError(f"{what} also steps tensors that are in no model, so they have no names; {_WAY_OUT}")
    if outside:
        raise ConfigError(f"{what} also trains parameters outside model {model}: give --model {ALL}; or {_WAY_OUT}")
    return [[model.parameters[StageItem(stage, item)] for item in group] for group in optimizer["groups"]]


def _layout(meta: StoredMeta, index: int) -> object:
    """Return the parameters of an optimizer, and which of them have a state."""
    if index >= len(meta["optimizers"]):
        return None
    optimizer = meta["optimizers"][index]
    return optimizer["groups"], [entry[:2] for entry in (*optimizer["state"], *meta["changing"][index])]


def _merge(groups: dict[Hashable, _ParamGroup], key: Hashable, group: _ParamGroup) -> None:
    known = groups.setdefault(key, group)
    if known is not group:
        new = [at for at, name in enumerate(group["params"]) if name not in known["params"]]
    else:
        new = []
    for entry in filter(group.__contains__, _BY_PARAMETER):
        known[entry] = [*known.get(entry, ()), *(group[entry][at] for at in new)]
