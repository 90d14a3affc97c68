"""``lmres checkpoints``: list, verify or export the saved steps of a checkpoint directory or a running job.

Only the ``export`` action imports torch.
"""

import argparse
import os
import signal
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import asdict, replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from lmres.cli.command import number_in_range
from lmres.cli.output import CommandOutput, add_json_option
from lmres.cli.run_selection import add_run_options, select_run
from lmres.cli.text import DIGEST_CHARS, bullet_section, format_table, output_width, sanitize
from lmres.errors import ConfigError, LmresError, StateError
from lmres.export.directory import CheckpointDirectory
from lmres.export.steps import SavedStep, StepCatalog, choose_export_step, default_steps, select_steps, verify_step
from lmres.export.target import ExportTarget
from lmres.gemini.files.damage import REMEDIES, Damage, describe_damage
from lmres.link.version_history import VersionSpan
from lmres.policy.paths import local_path
from lmres.prefix.reports import local_runs
from lmres.system.collector import importing
from lmres.system.formatting import format_bytes, format_step_ranges, join_truncated, pluralize

EXIT_DAMAGED = 1
"""The exit code of ``verify`` if a step is damaged or no step is complete."""
_PARALLEL_READS = 8
_NON_NEGATIVE_INT = number_in_range(int, 0, 1e18)
_DIRECTORY_HINT = "DIRECTORY is the value of checkpoint.durable.directory, and --rdzv-id selects a run in it"


def configure(parser: argparse.ArgumentParser) -> None:
    subparsers = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    for name, action, description in (
        ("list", _list, "list the saved steps"),
        ("verify", _verify, f"verify all checksums; exit {EXIT_DAMAGED} if a step is damaged or no step is complete"),
        ("export", _export, "write one step in a format that torch loads without lmres"),
    ):
        subparser = subparsers.add_parser(name, help=description, description=description)
        subparser.add_argument(
            "directory",
            metavar="DIRECTORY",
            nargs="?",
            help="path or URL of the checkpoint directory, or of a run or step in it (default: query a running job)",
        )
        if action is _export:
            _add_export_options(subparser)
        else:
            subparser.add_argument(
                "--step", type=_NON_NEGATIVE_INT, metavar="STEP", help=f"step to {name} (default: all)"
            )
        add_run_options(subparser)
        add_json_option(subparser)
        subparser.set_defaults(action=action)


def _add_export_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--step",
        type=_NON_NEGATIVE_INT,
        metavar="STEP",
        help="step to export (default: the step a new job would resume from)",
    )
    parser.add_argument("--to", metavar="PATH", required=True, help="output folder, or a .safetensors file")
    parser.add_argument(
        "--format",
        choices=("safetensors", "dcp"),
        default="safetensors",
        help="safetensors (default): the model; dcp: model and optimizer, for torch.distributed.checkpoint",
    )
    parser.add_argument(
        "--model", metavar="NAME", help="model to export if there are several, or 'all' (default: the trained model)"
    )
    parser.add_argument(
        "--submodule", metavar="NAME", help="export only this submodule, with tensor names relative to it"
    )
    parser.add_argument(
        "--rank",
        type=_NON_NEGATIVE_INT,
        metavar="RANK",
        help="export this rank's model, even if it differs between ranks",
    )
    parser.add_argument("--overwrite", action="store_true", help="replace an earlier export at PATH")


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    if arguments.directory is not None:
        directory = CheckpointDirectory(arguments.directory)
        all_steps = directory.steps()
        if all_steps:
            return _run_action(arguments, output, directory, all_steps, arguments.rdzv_id)

        output_with_hint = replace(output, notes=[_DIRECTORY_HINT])
        try:
            return _run_action(arguments, output_with_hint, directory, all_steps, arguments.rdzv_id)
        except ConfigError as error:
            raise ConfigError(f"{error}; {_DIRECTORY_HINT}") from error

    endpoint = arguments.rdzv_endpoint or os.environ.get("PET_RDZV_ENDPOINT")
    if not endpoint and not local_runs():
        raise ConfigError("no checkpoints selected: pass DIRECTORY, or the --rdzv-endpoint of a running job")

    from lmres.export.running_job import RunningJob

    with closing(RunningJob(select_run(arguments), arguments.step)) as job:
        if arguments.action is _export:
            with importing():  # Importing torch is slow, so do it before the job has to hold a step.
                import_module("lmres.export.write")
        return _run_action(arguments, replace(output, notes=job.notes), job, job.steps(), run_id=None)


def _run_action(
    arguments: argparse.Namespace,
    output: CommandOutput,
    checkpoints: StepCatalog,
    all_steps: Sequence[SavedStep],
    run_id: str | None,
) -> int:
    """Select the requested steps, run the chosen action on them, and return its exit code.

    Args:
        arguments: The command-line arguments, including the ``action`` function.
        output: Prints the result.
        checkpoints: The directory or running job that holds the steps.
        all_steps: All steps found there.
        run_id: The run to select, or None for all runs.
    """
    # _list applies --step itself, because it needs all steps to determine the default one.
    step_number = None if arguments.action is _list else arguments.step
    steps = select_steps(all_steps, where=checkpoints.where, run_id=run_id, number=step_number)
    return int(arguments.action(arguments, output, checkpoints, steps))


def _list(
    arguments: argparse.Namespace, output: CommandOutput, checkpoints: StepCatalog, steps: Sequence[SavedStep]
) -> int:
    """Print a table of the saved steps.

    Args:
        arguments: The command-line arguments.
        output: Prints the result.
        checkpoints: The directory or running job that holds the steps.
        steps: The steps of the selected runs, not yet filtered by ``--step``.
    """
    resume_steps = default_steps(steps)
    listed_steps = select_steps(steps, where=checkpoints.where, run_id=None, number=arguments.step)

    with ThreadPoolExecutor(_PARALLEL_READS) as pool:  # each read from a bucket takes a round trip
        histories = list(pool.map(partial(_read_history, checkpoints), listed_steps))

    entries = []
    history_lines = []
    rows = [["run", "step", "generation", "ranks", "size", "state"]]
    for step, (history, problem) in zip(listed_steps, histories, strict=True):
        entry = _step_to_dict(step)
        entry["default"] = any(step is resume_step for resume_step in resume_steps)
        entry["code_versions"] = list(map(asdict, history))
        entry["code_problem"] = problem
        entries.append(entry)
        if entry["default"] or arguments.step is not None:
            history_lines += _history_lines(step, history, problem)
        cells = (
            entry["run_id"],
            entry["step"],
            entry["generation"],
            entry["ranks"] or "-",
            format_bytes(entry["bytes"]),
        )
        rows.append([*map(str, cells), ", ".join(_state_labels(entry))])

    lines = format_table(rows, width=output_width(), shrink=(5,))
    for step in listed_steps:
        if step.damaged:
            fallback = _describe_fallback(steps, step.run_id, "complete")
            lines.append(sanitize(describe_damage(step.damaged, fallback)))

    if listed_steps:
        text = "\n".join(lines + history_lines)
    else:
        text = f"{sanitize(checkpoints.where)} has no steps"
    output.emit({"where": checkpoints.where, "steps": entries}, text)
    return 0


def _read_history(checkpoints: StepCatalog, step: SavedStep) -> tuple[list[VersionSpan], str]:
    """Return the code versions of a step, and why they cannot be read, which must not prevent the listing."""
    if not step.is_complete:
        return [], ""
    try:
        return checkpoints.code_history(step), ""
    except LmresError as error:
        return [], f"{error}; check the step with lmres checkpoints verify"


def _history_lines(step: SavedStep, history: Sequence[VersionSpan], problem: str) -> list[str]:
    """Format which code versions led to a step, or nothing if the step does not record that."""
    items = [f"not known: {problem}"] if problem else []
    for span in history:
        files = f"digest {span.digest[:DIGEST_CHARS]}" if span.digest else "files not pinned"
        items.append(f"{format_step_ranges([(span.first_step, span.last_step)])}: version {span.version} ({files})")
    return bullet_section(sanitize(f"code of run {step.run_id}, {step.key}"), items, output_width())


def _describe_fallback(steps: Sequence[SavedStep], run_id: str, adjective: str) -> str:
    """Describe which step a new job of this run could resume from.

    Args:
        steps: The saved steps of any number of runs.
        run_id: The run to describe.
        adjective: How the sentence refers to a usable step, such as "complete" or "intact".
    """
    run_steps = [step for step in steps if step.run_id == run_id]
    if any(damage.kind in ("newer", "forbidden") for step in run_steps for damage in step.damaged):
        return "A new job will refuse to start"

    resume_steps = default_steps(run_steps)
    if resume_steps:
        return f"The newest {adjective} step is {resume_steps[0].key.step}"
    return f"No step is {adjective}"


def _step_to_dict(step: SavedStep) -> dict[str, Any]:
    copies = step.copies
    return {
        "run_id": step.run_id,
        "step": step.key.step,
        "generation": step.key.origin,
        "ranks": step.world_size,
        "bytes": sum(part.length for copy in copies for part in copy.stored_parts()),
        "places": sorted({copy.place for copy in copies}),
        "complete": step.is_complete,
        "missing_ranks": step.missing_ranks,
        "damaged": list(map(asdict, step.damaged)),
        "finite": step.is_finite,
        "verified": step.is_complete and all(copy.trust == "verified" for copy in copies),
        "set_aside": any(copy.is_aside for copy in copies),
        "banned": any(copy.is_banned for copy in copies),
        "certified": any(copy.is_certified for copy in copies),
        "finished": any(copy.is_finished for copy in copies),
        "ended_later": step.has_ended_later and not any(copy.is_finished for copy in copies),
    }


def _state_labels(entry: dict[str, Any]) -> list[str]:
    if entry["missing_ranks"]:
        missing_ranks = f" (no rank {join_truncated(entry['missing_ranks'])})"
    else:
        missing_ranks = ""
    labels = {
        "complete": entry["complete"],
        f"incomplete{missing_ranks}": not entry["complete"],
        "in memory": "memory" in entry["places"],
        "in files": len(entry["places"]) > 1,
        "damaged": entry["damaged"],
        "not finite": not entry["finite"],
        "replicas agree": entry["verified"],
        "passed replay": entry["certified"],
        "set aside": entry["set_aside"],
        "banned": entry["banned"],
        "finished": entry["finished"],
        "last step missing": entry["ended_later"],
        "default": entry["default"],
    }
    return [label for label, applies in labels.items() if applies]


def _verify(
    arguments: argparse.Namespace, output: CommandOutput, checkpoints: StepCatalog, steps: Sequence[SavedStep]
) -> int:
    """Verify the checksums of saved steps and print the results.

    Args:
        arguments: The command-line arguments.
        output: Prints the result.
        checkpoints: The directory or running job that holds the steps.
        steps: The steps to verify.

    Returns:
        ``EXIT_DAMAGED`` if a step is damaged or no step is complete, and 0 otherwise.
    """
    results = [(step, verify_step(checkpoints, step)) for step in steps]
    if any(damaged for _, damaged in results):  # A running job deletes old steps, which must not count as damage.
        remaining = {(step.run_id, step.key) for step in checkpoints.steps()}
        results = [(step, damaged) for step, damaged in results if not damaged or (step.run_id, step.key) in remaining]

    lines = _verification_lines(results, covers_all_steps=arguments.step is None)
    has_complete_step = any(step.is_complete for step, _ in results)
    if not has_complete_step:
        lines.append(f"{checkpoints.where} has no complete step")

    is_ok = has_complete_step and not any(damaged for _, damaged in results)
    entries = [{**_step_to_dict(step), "damaged": list(map(asdict, damaged))} for step, damaged in results]
    output.emit({"where": checkpoints.where, "ok": is_ok, "steps": entries}, "\n".join(map(sanitize, lines)))
    return 0 if is_ok else EXIT_DAMAGED


def _verification_lines(results: Sequence[tuple[SavedStep, list[Damage]]], *, covers_all_steps: bool) -> list[str]:
    """Format the result for each step, with a remedy if the step is damaged or its files are incomplete."""
    checked_steps = []
    for step, damaged in results:
        usable_copies = () if damaged else step.copies
        checked_steps.append(replace(step, damaged=tuple(damaged), copies=usable_copies))

    lines = []
    for step, damaged in results:
        if damaged:
            state = "DAMAGED"
        elif step.is_complete:
            state = "intact"
        else:
            state = f"incomplete: {step.incomplete_reason}"
        lines.append(f"run {step.run_id}, {step.key}: {state}")
        lines += [f"  {damage}" for damage in damaged]

        if damaged or (step.folder and not step.is_complete):
            if covers_all_steps:
                fallback = _describe_fallback(checked_steps, step.run_id, "intact")
            else:
                fallback = "Omit --step to verify all steps"
            remedy = damaged[0].remedy if damaged else REMEDIES["missing"]
            lines.append(f"  {fallback}. {remedy}")
    return lines


def _export(
    arguments: argparse.Namespace, output: CommandOutput, checkpoints: StepCatalog, steps: Sequence[SavedStep]
) -> int:
    """Export one saved step in a format that loads without lmres.

    Args:
        arguments: The command-line arguments.
        output: Prints the result.
        checkpoints: The directory or running job that holds the steps.
        steps: The candidates from which the step is chosen.

    Raises:
        ConfigError: If the output path is inside a run's directory.
        StateError: If the step cannot be read.
    """
    path = Path(local_path(arguments.to, what="--to")).absolute()
    if checkpoints.contains(path):
        raise ConfigError(f"--to {path} is in the folder of a run, where only the run may write; choose another path")
    target = ExportTarget(path, arguments.format, overwrite=arguments.overwrite)
    step, notes = choose_export_step(steps, where=checkpoints.where, has_run_id=arguments.rdzv_id is not None)
    if arguments.step is None and _step_to_dict(step)["ended_later"]:
        raise ConfigError(
            f"the training has ended after step {step.key.step}, and its last step was not saved. To export this older"
            f" step, pass --step {step.key.step}. To get the last one, call session.restore and session.end_step in the"
            " program, and start the job again"
        )

    with importing():
        from lmres.export.write import export  # imports torch

    # Turn SIGTERM into an exception, so that the export removes its partial files.
    previous_handler = signal.signal(signal.SIGTERM, lambda signum, _: sys.exit(128 + signum))
    try:
        with checkpoints.source(step) as source:
            result = export(
                source, target, model_name=arguments.model, submodule=arguments.submodule, rank=arguments.rank
            )
    except StateError as error:
        hint = "Nothing was exported; find an intact step with 'lmres checkpoints verify', and select it with --step"
        if step.folder:
            damaged = verify_step(checkpoints, step)
            if damaged:
                raise StateError(describe_damage(damaged, hint)) from error
        raise StateError(f"{error}. {hint}") from error
    finally:
        signal.signal(signal.SIGTERM, previous_handler)

    notes += result.notes
    contents = result.model
    if result.has_optimizer:
        contents += " and its optimizer"
    size = f"{pluralize(result.tensors, 'tensor')}, {format_bytes(result.bytes)}"
    lines = [f"run {step.run_id}, step {step.key.step}: {contents} ({size}) exported to {path}"]
    lines += [f"note: {note}" for note in notes]

    report = {
        "run_id": step.run_id,
        "step": step.key.step,
        "generation": step.key.origin,
        "to": str(path),
        "format": arguments.format,
        **asdict(result),
        "notes": notes,
    }
    output.emit(report, "\n".join(map(sanitize, lines)))
    return 0
