"""Export one step: choose its model, write the files, and move them to their place if all digests were right."""

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from torch.utils._pytree import tree_leaves

from lmres.adapters.capture.tensors import FORMAT_NAMES, NAMES, borrowed
from lmres.errors import ConfigError
from lmres.export.models import Model, choose_model, optimizer_of
from lmres.export.stages import Stages, WholeTensor
from lmres.export.target import WEIGHTS, ExportTarget
from lmres.gemini.reading import StepSource
from lmres.system import linux
from lmres.system.words import counted, first_few

_CODES = FORMAT_NAMES | {"complex64": "C64", "float8_e4m3fnuz": "F8_E4M3FNUZ", "float8_e5m2fnuz": "F8_E5M2FNUZ"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Exported:
    """What an export has written."""

    model: str
    has_optimizer: bool
    tensors: int
    bytes: int
    notes: list[str]


def export(
    source: StepSource, target: ExportTarget, *, model_name: str | None, submodule: str | None, rank: int | None
) -> Exported:
    """Write a step as the options of ``lmres checkpoints export`` say.

    Raises ConfigError if the step cannot be exported in this way, and VaultError if reading or writing fails."""
    linux.give_back_blocks(1 << 20)  # else the gaps between freed tensors add up
    stages = Stages(source, only_rank=rank)
    with stages.stored.checked():  # a damaged header must not be reported as a layout that cannot be exported
        model = choose_model(stages, model_name, submodule)
        optimizer, notes = optimizer_of(stages, model) if target.is_dcp else (None, _left_out(stages))
    state: dict[str, object] = {"model": dict(model.tensors)}
    if optimizer is not None:
        state["optimizer"] = optimizer
    with target.staged() as folder:
        with stages.stored.checked():
            if target.is_dcp:
                from lmres.export.dcp import write_dcp  # it takes seconds to import

                write_dcp(folder, state)
            else:
                _write_safetensors(folder / target.main, model.tensors, {"step": str(source.key.step)})
                notes += _write_side_files(folder, target, model)
        stages.stored.finish()
    wholes = [leaf for leaf in tree_leaves(state) if isinstance(leaf, WholeTensor)]
    wholes = wholes if target.is_dcp else list(dict.fromkeys(wholes))
    return Exported(
        model=f"model {model}",
        has_optimizer=optimizer is not None,
        tensors=len(wholes),
        bytes=sum(whole.nbytes for whole in wholes),
        notes=[*model.notes, *notes],
    )


def _left_out(stages: Stages) -> list[str]:
    """Return a note if an optimizer steps tensors that no model has."""
    for stage in stages.all:
        outside = stage.trained - stage.in_models
        if outside:
            return [
                f"an optimizer steps {counted(len(outside), 'tensor that is', 'tensors that are')} in no model,"
                " such as a copy in higher precision; such tensors are left out"
            ]
    return []


def _write_side_files(folder: Path, target: ExportTarget, model: Model) -> list[str]:
    """Write what a framework needs beside the weights, and return notes."""
    files = model.files.get("", {})
    if not files and model.files:
        parts = first_few(prefix.removesuffix(".") for prefix in model.files)
        return [f"for from_pretrained, export a part with its configuration: --submodule with one of {parts}"]
    if files and target.main != WEIGHTS:  # what loads the weights would not find them
        return [f"{first_few(files)} come along only if --to is a folder, or a file named {WEIGHTS}"]
    kept = [name for name in files if target.keeps(name)]
    for name, text in files.items():
        if name not in kept:
            (folder / Path(name).name).write_text(text, encoding="utf-8")  # a snapshot must not name another folder
    return [f"{target.folder / name} exists and stays as it is" for name in kept]


def _write_safetensors(path: Path, tensors: Mapping[str, WholeTensor], metadata: Mapping[str, str]) -> None:
    """Write one tensor at a time; the library's own writer needs all of them in memory. Raises ConfigError and OSError.

    The format (github.com/huggingface/safetensors): the length of the header in 8 bytes, the header as JSON, and then
    the tensors without gaps. Names cannot share bytes. So a tied tensor is stored under its first name, and the
    metadata maps its other names to that one. ``safetensors.torch.load_model`` and Transformers tie them again.
    """
    first = {whole: name for name, whole in reversed(list(tensors.items()))}
    tied = {name: first[whole] for name, whole in tensors.items() if name != first[whole]}
    header: dict[str, object] = {"__metadata__": {**tied, "format": "pt", **metadata}}
    stored = sorted(dict.fromkeys(tensors.values()), key=lambda whole: -whole.dtype.itemsize)  # this aligns each one
    end = 0
    for whole in stored:
        name = first[whole]
        if NAMES[whole.dtype] not in _CODES:
            raise ConfigError(f"'{name}' has the type {whole.dtype}, which safetensors lacks: use --format dcp")
        span = [end, end + whole.nbytes]
        header[name] = {"dtype": _CODES[NAMES[whole.dtype]], "shape": list(whole.shape), "data_offsets": span}
        end += whole.nbytes
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    with path.open("xb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for whole in stored:
            tensor = whole.read()
            file.write(borrowed(tensor))
            del tensor  # before the next one is read
        file.flush()
        os.fsync(file.fileno())
