"""Export one saved step: select a model, write its files, and move them into place if all digests match."""

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from torch.utils._pytree import tree_leaves

from lmres.adapters.capture.tensors import DTYPE_NAMES, SAFETENSORS_CODES, readonly_view
from lmres.adapters.frameworks import builtin
from lmres.errors import ConfigError
from lmres.export.models import ExportableModel, choose_model, optimizer_state_dict
from lmres.export.stages import LazyTensor, PipelineStages
from lmres.export.target import WEIGHTS_NAME, ExportTarget
from lmres.gemini.reading import StepSource
from lmres.system import linux
from lmres.system.formatting import join_truncated, pluralize

_DTYPE_CODES = SAFETENSORS_CODES | {
    "complex64": "C64",
    "float8_e4m3fnuz": "F8_E4M3FNUZ",
    "float8_e5m2fnuz": "F8_E5M2FNUZ",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportSummary:
    """The model, the number of tensors and the bytes that an export has written, with notes for the user."""

    model: str
    has_optimizer: bool
    tensors: int
    bytes: int
    notes: list[str]


def export(
    source: StepSource, target: ExportTarget, *, model_name: str | None, submodule: str | None, rank: int | None
) -> ExportSummary:
    """Export a model from a saved step, for ``lmres checkpoints export``. The DCP format includes the optimizer.

    Args:
        source: The snapshots of the step.
        target: The destination and the format.
        model_name: The value of ``--model``, or None to choose automatically.
        submodule: The value of ``--submodule``, or None for the whole model.
        rank: The value of ``--rank``, or None to merge all ranks.

    Raises:
        ConfigError: If the step cannot be exported with these options.
        VaultError: If reading or writing fails.
    """
    builtin.register()  # the adapters interpret the stored class names
    linux.set_mmap_threshold(1 << 20)  # otherwise freed tensors would fragment the heap
    stages = PipelineStages(source, only_rank=rank)
    with stages.stored.verify_on_error():  # a damaged header must not be reported as a layout that cannot be exported
        model = choose_model(stages, model_name, submodule)
        if target.is_dcp:
            optimizer, notes = optimizer_state_dict(stages, model)
        else:
            optimizer = None
            notes = _omitted_tensor_notes(stages)

    state: dict[str, object] = {"model": dict(model.tensors)}
    if optimizer is not None:
        state["optimizer"] = optimizer

    with target.staged() as folder:
        with stages.stored.verify_on_error():
            if target.is_dcp:
                from lmres.export.dcp import write_dcp  # importing DCP takes seconds

                write_dcp(folder, state)
            else:
                _write_safetensors(folder / target.main_file, model.tensors, {"step": str(source.key.step)})
                notes += _write_side_files(folder, target, model)
        stages.stored.finish()

    tensors = [leaf for leaf in tree_leaves(state) if isinstance(leaf, LazyTensor)]
    if not target.is_dcp:
        tensors = list(dict.fromkeys(tensors))
    return ExportSummary(
        model=f"model {model}",
        has_optimizer=optimizer is not None,
        tensors=len(tensors),
        bytes=sum(tensor.nbytes for tensor in tensors),
        notes=[*model.notes, *notes],
    )


def _omitted_tensor_notes(stages: PipelineStages) -> list[str]:
    """Return a note if an optimizer updates tensors that belong to no model."""
    for stage in stages.all:
        outside = stage.trained_items - stage.model_items
        if outside:
            return [
                f"an optimizer updates {pluralize(len(outside), 'tensor that is', 'tensors that are')} in no model,"
                " such as master weights in higher precision; such tensors are not exported"
            ]
    return []


def _write_side_files(folder: Path, target: ExportTarget, model: ExportableModel) -> list[str]:
    """Write the files that a framework needs next to the weights, and return notes for the user."""
    files = model.files.get("", {})
    if not files and model.files:
        submodules = join_truncated(prefix.removesuffix(".") for prefix in model.files)
        return [
            f"for from_pretrained, export a submodule with its configuration: pass --submodule with one of {submodules}"
        ]
    if files and target.main_file != WEIGHTS_NAME:  # ``from_pretrained`` would not find the weights
        return [f"to also export {join_truncated(files)}, set --to to a folder, or to a file named {WEIGHTS_NAME}"]

    preserved = [name for name in files if target.should_preserve(name)]
    for name, text in files.items():
        if name not in preserved:
            # Use only the base name, so that a snapshot cannot write outside the folder.
            (folder / Path(name).name).write_text(text, encoding="utf-8")
    return [f"{target.folder / name} exists and was not overwritten" for name in preserved]


def _write_safetensors(path: Path, tensors: Mapping[str, LazyTensor], metadata: Mapping[str, str]) -> None:
    """Write a safetensors file one tensor at a time. The library's writer would need all tensors in memory.

    The format (github.com/huggingface/safetensors) consists of the header's length in 8 bytes, the JSON header, and the
    tensors without gaps. Two names cannot share bytes, so a tied tensor is stored under its first name, and the
    metadata maps its other names to the first. ``safetensors.torch.load_model`` and Transformers restore the ties.

    Raises:
        ConfigError: If a tensor cannot be exported, for example because of its dtype.
        OSError: If the file cannot be written.
    """
    first_names = {lazy: name for name, lazy in reversed(list(tensors.items()))}
    tied = {name: first_names[lazy] for name, lazy in tensors.items() if name != first_names[lazy]}
    header: dict[str, object] = {"__metadata__": {**tied, "format": "pt", **metadata}}
    # Sorting by decreasing element size keeps every tensor aligned.
    stored = sorted(dict.fromkeys(tensors.values()), key=lambda lazy: -lazy.dtype.itemsize)

    offset = 0
    for lazy in stored:
        name = first_names[lazy]
        if DTYPE_NAMES[lazy.dtype] not in _DTYPE_CODES:
            raise ConfigError(f"'{name}' has dtype {lazy.dtype}, which safetensors does not support: use --format dcp")
        span = [offset, offset + lazy.nbytes]
        header[name] = {"dtype": _DTYPE_CODES[DTYPE_NAMES[lazy.dtype]], "shape": list(lazy.shape), "data_offsets": span}
        offset += lazy.nbytes

    header_bytes = json.dumps(header, separators=(",", ":")).encode()
    header_bytes += b" " * (-len(header_bytes) % 8)
    with path.open("xb") as file:
        file.write(len(header_bytes).to_bytes(8, "little") + header_bytes)
        for lazy in stored:
            tensor = lazy.read()
            file.write(readonly_view(tensor))
            del tensor  # free the tensor before reading the next
        file.flush()
        os.fsync(file.fileno())
