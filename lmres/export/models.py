"""Find the models in a saved step, choose the model to export, and rebuild its state dicts.

Tensors get the names that they have in the model's ``state_dict``. The optimizer state is keyed by parameter name, as
in the result of PyTorch's ``get_state_dict``.

A model is either a root module of the snapshot, or a dictionary of tensors within a state that the program has added.
With pipeline parallelism, ranks have different root modules. The model is then the union of the trained root modules,
and a name that occurs in several stages must refer to identical bytes.
"""

from __future__ import annotations

from collections.abc import Container, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, TypeAlias, TypeVar

import msgspec

from lmres.adapters.capture.program import WRAPPED_MODULE_NAMES
from lmres.adapters.schema.header import RootMeta, StateDictInfo, StoredMeta
from lmres.adapters.spi.registry import flattened_by, sharded_by
from lmres.errors import ConfigError
from lmres.export.stages import LazyTensor, PipelineStages, Stage, StageItem
from lmres.system.formatting import join_truncated

T = TypeVar("T")
ALL_MODELS = "all"
_FSDP1_NAMES = ("_fsdp_wrapped_module", "_flat_param")
_ParamGroup: TypeAlias = dict[str, Any]
"""An entry of an optimizer's ``param_groups``, which may contain arbitrary user settings."""
_MODEL_ONLY_HINT = "use --format safetensors to export only the model"
_PER_PARAMETER_KEYS = ("params", "param_names")
"""The keys of a parameter group whose values have one element per parameter."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportableModel:
    """A model in a saved step, with tensors that have not been read yet.

    Attributes:
        name: The model's number, or its path within an added state. ``--model`` accepts it.
        kind: The model's ``StateDictInfo.kind``, or an empty string. ``--model`` accepts it too.
        tensors: The model's state dict.
        parameters: The first state dict key of each stored tensor that is a parameter.
        files: The text files that belong next to the weights, by submodule prefix and file name.
        notes: Remarks for the user about the export.
        unsupported_reason: Why the stored shards cannot be merged into full tensors, or an empty string.
        optimizers: The optimizer state dicts in the same added state as the model.
        is_flattened: Whether any parameter was stored as flattened slices, and so is its optimizer state.
    """

    name: str
    kind: str
    tensors: Mapping[str, LazyTensor]
    parameters: Mapping[StageItem, str] = field(default_factory=dict)
    files: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    unsupported_reason: str = ""
    optimizers: tuple[dict[str, object], ...] = ()
    is_flattened: bool = False

    def __str__(self) -> str:
        if self.kind:
            return f"{self.name} ({self.kind})"
        return self.name


def choose_model(stages: PipelineStages, name: str | None, submodule: str | None) -> ExportableModel:
    """Select the model to export.

    Args:
        stages: The saved step.
        name: The value of ``--model``. If None, trained root modules are preferred.
        submodule: The value of ``--submodule``, or None for the whole model.

    Raises:
        ConfigError: If not exactly one model matches, or the model cannot be exported.
    """
    roots, default_roots = _root_models(stages)
    added = list(_added_state_models(stages, stages.all[0]))
    models = [*roots, *added]
    if not models:
        raise ConfigError("this step holds no model: no module with parameters, and no dictionary of tensors")

    if name == ALL_MODELS and roots:
        prefixed_roots = [_replace_prefix(root, "", f"{index}.") for index, root in enumerate(roots)]
        matches = [_merge_models(stages, ALL_MODELS, prefixed_roots)]
    elif name is None:
        matches = default_roots or added
    else:
        matches = [model for model in models if model.name == name]
        if not matches:
            matches = [model for model in models if name in (model.kind, model.name.split(".")[-1])]

    if len(matches) != 1:
        if name is not None:
            problem = f"--model {name} matches {len(matches)} models"
        else:
            problem = "this step has several models"
        choices = join_truncated(models)
        if len(roots) > 1:
            choices += f", or {ALL_MODELS}"
        raise ConfigError(f"{problem}; pass --model with one of: {choices}")

    model = matches[0]
    if submodule is not None:
        model = _select_submodule(model, submodule)
    if model.unsupported_reason:
        raise ConfigError(
            f"{model.unsupported_reason}, which lmres cannot merge: export with the framework's own tools"
        )

    if stages.has_omitted_stages:
        model = replace(model, notes=(*model.notes, "other ranks hold different parameters, which are not exported"))
    if name is None and len(models) > 1:
        alternatives = join_truncated(other for other in models if other is not matches[0])
        model = replace(model, notes=(*model.notes, f"use --model to export a different model: {alternatives}"))
    return model


def _root_models(stages: PipelineStages) -> tuple[list[ExportableModel], list[ExportableModel]]:
    """Return all root models, and the candidates for an export without ``--model``. Pipeline stages are merged."""
    roots: list[ExportableModel] = []
    default_roots: list[ExportableModel] = []
    for stage in stages.all:
        stage_roots = _stage_models(stages, stage)
        trained_items = {StageItem(stage, item) for item in stage.trained_items}
        trained_roots = [root for root in stage_roots if root.parameters.keys() & trained_items]
        roots += stage_roots
        default_roots += trained_roots or stage_roots

    if len(stages.all) > 1:
        note = f"the model was merged from {len(stages.all)} groups of ranks, which hold different parts of it"
        merged = _merge_models(stages, "0", default_roots, note)
        return [merged], [merged]
    return roots, default_roots


def _select_submodule(model: ExportableModel, submodule: str) -> ExportableModel:
    selected = _replace_prefix(model, f"{submodule}.", "")
    if not selected.tensors:
        children = dict.fromkeys(key.partition(".")[0] for key in model.tensors if "." in key)
        raise ConfigError(
            f"--submodule: model {model} has no {submodule!r}; its submodules: {join_truncated(children)}"
        )
    return replace(selected, name=f"{model.name}.{submodule}", kind="")


def _stage_models(stages: PipelineStages, stage: Stage) -> list[ExportableModel]:
    """Return a model for each root module of a stage that has parameters and is not contained in another root."""
    items_by_root = [{item for _, item in root["parameters"]} for root in stage.meta["roots"]]
    models: list[ExportableModel] = []
    for index, items in enumerate(items_by_root):
        if not items or items in items_by_root[:index]:
            continue
        is_submodule = any(items < other_items for other_items in items_by_root)
        if not is_submodule:
            models.append(_build_model(stages, stage, str(len(models)), index))
    return models


def _build_model(stages: PipelineStages, stage: Stage, number: str, index: int) -> ExportableModel:
    """Rebuild the state dict of one root module, with its buffers, extra states and aliases.

    Args:
        stages: The saved step.
        stage: The pipeline stage that has the module.
        number: The name by which ``--model`` selects the model.
        index: The index of the module in the stage's ``roots`` metadata.
    """
    root = stage.meta["roots"][index]
    naming = msgspec.convert(stage.meta["state_dicts"][index], StateDictInfo)
    wrapped = set(naming.wrapped)
    transient = set(naming.transient)

    tensors: dict[str, LazyTensor] = {}
    parameters: dict[StageItem, str] = {}
    for is_parameter, pairs in ((True, root["parameters"]), (False, root["buffers"])):
        for path, item in pairs:
            if path not in transient:
                name = _strip_wrappers(path, wrapped)
                stage_item = StageItem(stage, item)
                # Buffers are not compared, because running statistics differ between replicas. Like DDP, use those of
                # the first rank.
                tensors[name] = stages.lazy_tensor(
                    (stage_item,), name, is_compared=is_parameter, shape=naming.shapes.get(path)
                )
                if is_parameter:
                    parameters.setdefault(stage_item, name)

    unsupported_reason = _unsupported_reason(root, naming, [tensors[name] for name in parameters.values()])
    if naming.slices:
        for source in {part.source for part in naming.slices.values()}:
            del tensors[_strip_wrappers(source, wrapped)]
        for path, tensor in stages.unflattened_tensors(stage, index, naming.slices).items():
            tensors[_strip_wrappers(path, wrapped)] = tensor

    for root_index, prefix, value, _ in stage.meta["extra_states"]:
        if root_index == index and isinstance(value, dict) and "tensor" in value:
            name = _strip_wrappers(f"{prefix}_extra_state", wrapped)
            tensors[name] = stages.decode(stage, value, name, is_compared=False)

    for alias_path, original_path in naming.aliases:
        alias = _strip_wrappers(alias_path, wrapped)
        original = _strip_wrappers(original_path, wrapped)
        tensors |= {
            alias + name.removeprefix(original): tensor for name, tensor in tensors.items() if name.startswith(original)
        }

    return ExportableModel(
        name=number,
        kind=naming.kind,
        tensors=tensors,
        parameters=parameters,
        files={_strip_wrappers(prefix, wrapped): files for prefix, files in naming.files.items()},
        notes=tuple(naming.remarks),
        unsupported_reason=unsupported_reason,
        is_flattened=bool(naming.slices),
    )


def _strip_wrappers(path: str, wrapped: set[str]) -> str:
    """Remove the components that wrapper modules have added to a dotted name or prefix."""
    kept_parts = []
    prefix = ""
    for part in path.split("."):
        prefix += f"{part}."
        if part not in WRAPPED_MODULE_NAMES and prefix not in wrapped:
            kept_parts.append(part)
    return ".".join(kept_parts)


def _unsupported_reason(root: RootMeta, naming: StateDictInfo, parameters: Sequence[LazyTensor]) -> str:
    """Return why a module's parameters have lost their original shapes, or an empty string.

    These layouts need an explicit check, because with a single rank no comparison of replicas would reveal them.
    """
    parts = (part for path, _ in root["parameters"] for part in path.split("."))
    if naming.slices is None and any(part in _FSDP1_NAMES for part in parts):
        return "FSDP1 stored the parameters as flattened shards of unknown position"
    if (label := flattened_by(root["class"])) and all(len(parameter.shape) == 1 for parameter in parameters):
        return f"{label} stores the parameters as flattened shards"
    return ""


def _added_state_models(stages: PipelineStages, stage: Stage) -> Iterator[ExportableModel]:
    """Yield a model for each dictionary with floating-point tensors in the states that the program has added."""
    for name, encoded in stage.meta["states"]:
        state_dicts = list(_find_state_dicts(name, stages.decode(stage, encoded, name)))
        optimizers = tuple(state_dict for _, state_dict in state_dicts if _is_optimizer(state_dict))
        for path, tensors in state_dicts:
            if not _is_optimizer(tensors) and any(tensor.dtype.is_floating_point for tensor in tensors.values()):
                names = [_strip_wrappers(key, set()) for key in tensors]
                while all(key.startswith("module.") for key in names):
                    names = [key.removeprefix("module.") for key in names]
                renamed = dict(zip(names, tensors.values(), strict=True))
                yield ExportableModel(name=path, kind="", tensors=renamed, optimizers=optimizers)


def _find_state_dicts(path: str, value: object) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the path and value of each nested dictionary that looks like a model's or optimizer's state dict."""
    if isinstance(value, dict):
        if _is_optimizer(value) or _is_tensor_dict(value):
            yield path, value
            return
        for key, child in value.items():
            yield from _find_state_dicts(f"{path}.{key}", child)
    elif isinstance(value, (list, tuple)):
        for index, child in enumerate(value):
            yield from _find_state_dicts(f"{path}.{index}", child)


def _is_tensor_dict(value: Mapping[object, object]) -> bool:
    return bool(value) and all(type(key) is str and type(item) is LazyTensor for key, item in value.items())


def _is_optimizer(value: Container[object]) -> bool:
    return "state" in value and "param_groups" in value


def _replace_prefix(model: ExportableModel, old: str, new: str) -> ExportableModel:
    """Return the model restricted to the names that start with ``old``, with that prefix replaced by ``new``."""

    def rekey(by_name: Mapping[str, T]) -> dict[str, T]:
        return {new + name.removeprefix(old): value for name, value in by_name.items() if name.startswith(old)}

    parameters = {item: new + name.removeprefix(old) for item, name in model.parameters.items() if name.startswith(old)}
    return replace(model, tensors=rekey(model.tensors), parameters=parameters, files=rekey(model.files))


def _merge_models(stages: PipelineStages, name: str, parts: Sequence[ExportableModel], *notes: str) -> ExportableModel:
    """Combine several models into one. Tensors with the same name become a single tensor."""
    by_name: dict[str, list[LazyTensor]] = {}
    for part in parts:
        for key, tensor in part.tensors.items():
            by_name.setdefault(key, []).append(tensor)

    all_notes = [*notes, *(note for part in parts for note in part.notes)]
    return ExportableModel(
        name=name,
        kind=", ".join(dict.fromkeys(part.kind for part in parts)),
        tensors={key: stages.merge_tensors(tensors) for key, tensors in by_name.items()},
        parameters={item: key for part in reversed(parts) for item, key in part.parameters.items()},
        files={prefix: files for part in parts for prefix, files in part.files.items()},
        notes=tuple(dict.fromkeys(all_notes)),
        unsupported_reason=next((part.unsupported_reason for part in parts if part.unsupported_reason), ""),
        is_flattened=any(part.is_flattened for part in parts),
    )


def optimizer_state_dict(stages: PipelineStages, model: ExportableModel) -> tuple[dict[str, object] | None, list[str]]:
    """Build the state dict of the optimizers that train a model.

    Returns:
        The state dict, or None if the model has no optimizer, and notes for the user.

    Raises:
        ConfigError: If the optimizer state cannot be exported completely as a single state dict.
    """
    if model.is_flattened:
        raise ConfigError(f"FSDP1 flattens the optimizer state, and lmres cannot merge it; {_MODEL_ONLY_HINT}")
    if len(model.optimizers) > 1:
        raise ConfigError(
            f"the state of {model} has {len(model.optimizers)} optimizers, "
            f"but only one can be exported; {_MODEL_ONLY_HINT}"
        )
    if model.optimizers:
        return model.optimizers[0], ["the optimizer state keeps the keys of the program's own state_dict"]

    state: dict[str, object] = {}
    groups: dict[Hashable, _ParamGroup] = {}
    notes = []
    unnamed = []
    searched_stages = stages.all if model.parameters else []
    for stage in searched_stages:
        for index, optimizer in enumerate(stage.meta["optimizers"]):
            label = f"optimizer {index} ({optimizer['class']})"
            items = {item for group in optimizer["groups"] for item in group}
            if not any(StageItem(stage, item) in model.parameters for item in items):
                if items - stage.model_items:
                    unnamed.append(label)
                continue

            names = _parameter_names(stages, stage, index, label, model)
            existing_names = set(state)
            for group_index, position, encoded in (*optimizer["state"], *stage.meta["changing"][index]):
                name = names[group_index][position]
                if name in existing_names and len(stages.all) == 1:
                    raise ConfigError(
                        f"two optimizers have a state for '{name}', but only one can be exported; {_MODEL_ONLY_HINT}"
                    )
                state[name] = stages.decode(stage, encoded, f"the optimizer's state of {name}")

            for position, encoded in enumerate(stage.meta["settings"][index]):
                group = stages.decode(stage, encoded, "the optimizer's settings", is_compared=False)
                group["params"] = names[position]
                # Pipeline stages build the same groups for different parameters, so merge groups with equal settings.
                settings = repr({name: value for name, value in group.items() if name not in _PER_PARAMETER_KEYS})
                group_key = (position, settings) if len(stages.all) > 1 else len(groups)
                _merge_param_group(groups, group_key, group)
            if stages.decode(stage, stage.meta["others"][index], label):
                notes.append(f"{label} has state that belongs to no parameter, which is not exported")

    if unnamed and not groups:
        raise ConfigError(
            f"{unnamed[0]} updates tensors that are not the model's parameters, as with ZeRO or master weights in"
            f" higher precision, so its state cannot be keyed by parameter name; {_MODEL_ONLY_HINT}"
        )
    notes += [f"{label} updates tensors outside the model, so it is not exported" for label in unnamed]
    if not groups:
        return None, [f"no optimizer trains model {model}, so the export has no key 'optimizer'"]
    return {"state": state, "param_groups": list(groups.values())}, list(dict.fromkeys(notes))


def _parameter_names(
    stages: PipelineStages, stage: Stage, index: int, label: str, model: ExportableModel
) -> list[list[str]]:
    """Return the names of the parameters in each of an optimizer's parameter groups.

    Args:
        stages: The saved step.
        stage: The pipeline stage that has the optimizer.
        index: The index of the optimizer in the stage's metadata.
        label: Describes the optimizer in error messages.
        model: The model that supplies the names.

    Raises:
        ConfigError: If the optimizer is sharded across ranks, or also updates tensors outside the model.
    """
    optimizer = stage.meta["optimizers"][index]
    first_layout = _optimizer_layout(stage.meta, index)
    is_sharded = any(_optimizer_layout(stages.stored.header(rank).meta, index) != first_layout for rank in stage.ranks)
    if sharded_by(optimizer["class"]) or is_sharded:
        raise ConfigError(
            f"{label} is sharded across ranks, as with ZeRO, and lmres cannot merge it; {_MODEL_ONLY_HINT}"
        )

    outside = {item for item in chain(*optimizer["groups"]) if StageItem(stage, item) not in model.parameters}
    if outside - stage.model_items:
        raise ConfigError(
            f"{label} also updates tensors that are in no model and have no parameter names; {_MODEL_ONLY_HINT}"
        )
    if outside:
        raise ConfigError(
            f"{label} also trains parameters outside model {model}: pass --model {ALL_MODELS}, or {_MODEL_ONLY_HINT}"
        )
    return [[model.parameters[StageItem(stage, item)] for item in group] for group in optimizer["groups"]]


def _optimizer_layout(meta: StoredMeta, index: int) -> object:
    """Return an optimizer's parameters and which of them have state, for comparison across ranks."""
    if index >= len(meta["optimizers"]):
        return None
    optimizer = meta["optimizers"][index]
    entries = (*optimizer["state"], *meta["changing"][index])
    return optimizer["groups"], [(group_index, position) for group_index, position, _ in entries]


def _merge_param_group(groups: dict[Hashable, _ParamGroup], key: Hashable, group: _ParamGroup) -> None:
    """Store a parameter group under ``key``, or add its new parameters to the group that is already there."""
    merged = groups.setdefault(key, group)
    if merged is not group:
        new_indices = [index for index, name in enumerate(group["params"]) if name not in merged["params"]]
    else:
        new_indices = []
    for entry in _PER_PARAMETER_KEYS:
        if entry in group:
            additions = [group[entry][index] for index in new_indices]
            merged[entry] = [*merged.get(entry, ()), *additions]
