"""``lmres checkpoints``: list the kept steps, verify them, or export one. Only ``export`` imports torch."""

import argparse
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict, replace
from importlib import import_module
from pathlib import Path
from typing import Any

from lmres.cli.command import CommandOutput, add_json_option, between
from lmres.cli.run_selection import add_run_options, select_run
from lmres.cli.text import clean, columns, size_text, table
from lmres.errors import ConfigError, StateError
from lmres.export.directory import Directory
from lmres.export.running_job import RunningJob
from lmres.export.steps import Checkpoints, KeptStep, choose, defaults, select, verify
from lmres.export.target import ExportTarget
from lmres.gemini.files.damage import REMEDIES, explain
from lmres.policy.paths import local_path
from lmres.prefix.reports import local_runs
from lmres.system.words import counted, first_few

HELP = "list or verify the kept steps, or export one for torch"
DAMAGED = 1
"""The exit code of ``verify``."""
_NUMBER = between(int, 0, 1e18)
_WHERE_STEPS_ARE = "DIRECTORY is checkpoint.durable.directory as the policy has it, and --rdzv-id selects a run in it"


def configure(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    for name, act, about in (
        ("list", _list, "show the steps that are kept"),
        ("verify", _verify, f"read every byte: exit {DAMAGED} if something is damaged, or no step is complete"),
        ("export", _export, "write one step in a format that torch loads without lmres"),
    ):
        action = actions.add_parser(name, help=about, description=about)
        add = action.add_argument
        text = "the durable directory or its URL, or the folder of a run or a step in it (default: a running job)"
        add("directory", metavar="DIRECTORY", nargs="?", help=text)
        if act is _export:
            default = "the one that a new job would continue from"
        else:
            default = "all"
        add("--step", type=_NUMBER, metavar="STEP", help=f"default: {default}")
        if act is _export:
            add("--to", metavar="PATH", required=True, help="a folder, or a file that ends in .safetensors")
            text = "safetensors (default): the model; dcp: model and optimizer, for torch.distributed.checkpoint"
            add("--format", choices=("safetensors", "dcp"), default="safetensors", help=text)
            add("--model", metavar="NAME", help="which of several models, or 'all' (default: the trained one)")
            add("--submodule", metavar="NAME", help="only this part of the model, with names as if it were all")
            add("--rank", type=_NUMBER, metavar="RANK", help="take this rank's model, even if other ranks have another")
            add("--overwrite", action="store_true", help="replace an earlier export at PATH")
        add_run_options(action)
        add_json_option(action)
        action.set_defaults(action=act)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    if arguments.directory is not None:
        directory = Directory(arguments.directory)
        if found := directory.steps():
            return _act(arguments, output, directory, found, arguments.rdzv_id)
        try:
            return _act(arguments, replace(output, notes=[_WHERE_STEPS_ARE]), directory, found, arguments.rdzv_id)
        except ConfigError as error:
            raise ConfigError(f"{error}; {_WHERE_STEPS_ARE}") from error
    if not (arguments.rdzv_endpoint or os.environ.get("PET_RDZV_ENDPOINT") or local_runs()):
        raise ConfigError("no checkpoints selected: give DIRECTORY, or the --rdzv-endpoint of a running job")
    with closing(RunningJob(select_run(arguments), arguments.step)) as job:
        if arguments.action is _export:
            import_module("lmres.export.write")  # torch takes a while, for which no step need be held
        return _act(arguments, replace(output, notes=job.notes), job, job.steps(), None)


def _act(
    arguments: argparse.Namespace,
    output: CommandOutput,
    checkpoints: Checkpoints,
    found: Sequence[KeptStep],
    run_id: str | None,
) -> int:
    number = None if arguments.action is _list else arguments.step  # the default is one of all steps
    steps = select(found, where=checkpoints.where, run_id=run_id, number=number)
    return int(arguments.action(arguments, output, checkpoints, steps))


def _list(
    arguments: argparse.Namespace, output: CommandOutput, checkpoints: Checkpoints, steps: Sequence[KeptStep]
) -> int:
    first = defaults(steps)
    every = steps
    steps = select(steps, where=checkpoints.where, run_id=None, number=arguments.step)
    facts = [{**_facts(step), "default": any(step is each for each in first)} for step in steps]
    rows = [["run", "step", "generation", "ranks", "size", "state"]]
    for each in facts:
        cells = (each["run_id"], each["step"], each["generation"], each["ranks"] or "-", size_text(each["bytes"]))
        rows.append([*map(str, cells), ", ".join(_remarks(each))])
    lines = table(rows, width=columns(), shrink=(5,))
    lines += [clean(explain(step.damaged, _instead(every, step.run_id, "complete"))) for step in steps if step.damaged]
    if steps:
        text = "\n".join(lines)
    else:
        text = f"{clean(checkpoints.where)} has no steps"
    output.emit({"where": checkpoints.where, "steps": facts}, text)
    return 0


def _instead(steps: Sequence[KeptStep], run_id: str, good: str) -> str:
    """Return which step of this run is left for a new job. ``good``: the word for a step that serves."""
    own = [step for step in steps if step.run_id == run_id]
    if any(damage.kind in ("newer", "forbidden") for step in own for damage in step.damaged):
        return "A new job does not start"
    first = defaults(own)
    if first:
        return f"The newest {good} step is {first[0].key.step}"
    return f"No step is {good}"


def _facts(step: KeptStep) -> dict[str, Any]:
    copies = step.copies
    return {
        "run_id": step.run_id,
        "step": step.key.step,
        "generation": step.key.origin,
        "ranks": step.ranks,
        "bytes": sum(part.length for copy in copies for part in copy.held()),
        "places": sorted({copy.place for copy in copies}),
        "complete": step.is_complete,
        "missing_ranks": step.missing,
        "damaged": list(map(asdict, step.damaged)),
        "finite": step.is_finite,
        "verified": step.is_complete and all(copy.trust == "verified" for copy in copies),
        "set_aside": any(copy.is_aside for copy in copies),
        "banned": any(copy.is_banned for copy in copies),
        "certified": any(copy.is_certified for copy in copies),
        "finished": any(copy.is_finished for copy in copies),
    }


def _remarks(facts: dict[str, Any]) -> list[str]:
    if facts["missing_ranks"]:
        lacks = f" (no rank {first_few(facts['missing_ranks'])})"
    else:
        lacks = ""
    said = {
        "complete": facts["complete"],
        f"incomplete{lacks}": not facts["complete"],
        "in memory": "memory" in facts["places"],
        "in files": len(facts["places"]) > 1,
        "damaged": facts["damaged"],
        "not finite": not facts["finite"],
        "replicas agree": facts["verified"],
        "verified by replay": facts["certified"],
        "set aside": facts["set_aside"],
        "banned": facts["banned"],
        "finished": facts["finished"],
        "default": facts["default"],
    }
    return [text for text, holds in said.items() if holds]


def _verify(
    arguments: argparse.Namespace, output: CommandOutput, checkpoints: Checkpoints, steps: Sequence[KeptStep]
) -> int:
    found = [(step, verify(checkpoints, step)) for step in steps]
    if any(damaged for _, damaged in found):  # a job that runs removes its old steps
        still = {(step.run_id, step.key) for step in checkpoints.steps()}
        found = [(step, damaged) for step, damaged in found if not damaged or (step.run_id, step.key) in still]
    lines = []
    checked = [replace(step, damaged=tuple(damaged), copies=() if damaged else step.copies) for step, damaged in found]
    for step, damaged in found:
        if damaged:
            state = "DAMAGED"
        elif step.is_complete:
            state = "intact"
        else:
            state = f"incomplete: {step.lack}"
        lines += [f"run {step.run_id}, {step.key}: {state}", *(f"  {each}" for each in damaged)]
        if damaged or (step.folder and not step.is_complete):
            is_all = arguments.step is None
            if is_all:
                instead = _instead(checked, step.run_id, "intact")
            else:
                instead = "Without --step, all steps are verified"
            lines.append(f"  {instead}. {damaged[0].remedy if damaged else REMEDIES['missing']}")
    has_complete = any(step.is_complete for step, _ in found)
    is_good = has_complete and not any(damaged for _, damaged in found)
    lines += [] if has_complete else [f"{checkpoints.where} has no complete step"]
    facts = [{**_facts(step), "damaged": list(map(asdict, damaged))} for step, damaged in found]
    output.emit({"where": checkpoints.where, "ok": is_good, "steps": facts}, "\n".join(map(clean, lines)))
    return 0 if is_good else DAMAGED


def _export(
    arguments: argparse.Namespace, output: CommandOutput, checkpoints: Checkpoints, steps: Sequence[KeptStep]
) -> int:
    path = Path(local_path(arguments.to, what="--to")).absolute()
    if isinstance(checkpoints, Directory | RunningJob) and checkpoints.contains(path):
        raise ConfigError(f"--to {path} is in the folder of a run, where only the run may write: give another place")
    target = ExportTarget(path, arguments.format, overwrite=arguments.overwrite)
    step, notes = choose(steps, where=checkpoints.where, is_named=arguments.rdzv_id is not None)

    from lmres.export.write import export  # imports torch

    # With an exception the unfinished files are removed.
    before = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        with checkpoints.source(step) as source:
            done = export(
                source, target, model_name=arguments.model, submodule=arguments.submodule, rank=arguments.rank
            )
    except StateError as error:
        hint = "Nothing is exported; 'lmres checkpoints verify' shows which steps are intact, and --step takes one"
        damaged = verify(checkpoints, step) if step.folder else []
        raise StateError(explain(damaged, hint) if damaged else f"{error}. {hint}") from error
    finally:
        signal.signal(signal.SIGTERM, before)
    notes += done.notes
    facts = {"run_id": step.run_id, "step": step.key.step, "generation": step.key.origin}
    size = f"{counted(done.tensors, 'tensor')}, {size_text(done.bytes)}"
    what = f"{done.model}{' and its optimizer' * done.has_optimizer} ({size})"
    lines = [f"run {step.run_id}, step {step.key.step}: {what} exported to {path}", *(f"note: {n}" for n in notes)]
    facts |= {"to": str(path), "format": arguments.format, **asdict(done), "notes": notes}
    output.emit(facts, "\n".join(map(clean, lines)))
    return 0
