"""Export one step: choose its model, write the files, and move them to their place if all digests were right."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from torch.utils._pytree import tree_leaves

from lmres.export.models import Model, choose_model
from lmres.export.optimizers import optimizer_of
from lmres.export.safetensors_file import write_safetensors
from lmres.export.stages import Stages, WholeTensor
from lmres.export.steps import first_few
from lmres.export.target import WEIGHTS, ExportTarget
from lmres.gemini.reading import StepSource
from lmres.system import linux
from lmres.system.words import counted


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """The options of ``lmres checkpoints export``."""

    form: str = "safetensors"
    model: str | None = None
    submodule: str | None = None
    rank: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Exported:
    """What an export has written."""

    model: str
    has_optimizer: bool
    tensors: int
    bytes: int
    notes: list[str]


def export(source: StepSource, target: ExportTarget, wanted: Wanted) -> Exported:
    """Raises ConfigError if the step cannot be exported in this way, and VaultError if reading or writing fails."""
    linux.give_back_blocks(1 << 20)  # else the gaps between freed tensors add up
    stages = Stages(source, only_rank=wanted.rank)
    with stages.stored.checked():  # a damaged header must not be reported as a layout that cannot be exported
        model = choose_model(stages, wanted.model, wanted.submodule)
        optimizer, notes = optimizer_of(stages, model) if wanted.form == "dcp" else (None, _left_out(stages))
    state: dict[str, object] = {"model": dict(model.tensors)}
    if optimizer is not None:
        state["optimizer"] = optimizer
    with target.staged() as folder:
        with stages.stored.checked():
            if wanted.form == "dcp":
                from lmres.export.dcp import write_dcp  # it takes seconds to import

                write_dcp(folder, state)
            else:
                write_safetensors(folder / target.main, model.tensors, {"step": str(source.key.step)})
                notes += _write_side_files(folder, target, model)
        stages.stored.finish()
    wholes = [leaf for leaf in tree_leaves(state) if isinstance(leaf, WholeTensor)]
    wholes = wholes if wanted.form == "dcp" else list(dict.fromkeys(wholes))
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
        outside = stage.trained - {item for root in stage.meta["roots"] for _, item in root["parameters"]}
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
    if files and not target.takes_side_files:
        return [f"{first_few(files)} come along only if --to is a folder, or a file named {WEIGHTS}"]
    kept = [name for name in files if target.keeps(name)]
    for name, text in files.items():
        if name not in kept:
            (folder / Path(name).name).write_text(text, encoding="utf-8")  # a snapshot must not name another folder
    return [f"{target.folder / name} exists and stays as it is" for name in kept]
