"""Derive the run id of a launch. With a checkpoint directory, the same command must get the same id in every job."""

import contextlib
import hashlib
import os
import re
from collections.abc import Sequence
from pathlib import Path

from lmres.errors import ConfigError
from lmres.gemini.files.layout import HISTORY_NAME, JOB_LOCK_NAME, JOBS_NAME, has_steps, run_folder
from lmres.gemini.files.storage import open_storage
from lmres.link.code import CONFIG_SUFFIXES
from lmres.link.referenced_env import referenced_env_variables, value_digests
from lmres.migrations.locations import earlier_run_id
from lmres.prefix.command import LaunchCommand
from lmres.prefix.reports import RunRequest
from lmres.prefix.scheduler import Job
from lmres.rendezvous.options import BACKEND

_RANDOM_ID = re.compile(r"[0-9]+|[0-9a-f]{8}([0-9a-f]{24}|(-[0-9a-f]{4}){3}-[0-9a-f]{12})?")
"""Matches ids that launchers such as axolotl generate per job: a number like ``$RANDOM``, a UUID or a UUID prefix."""


def explicit_id(request: RunRequest, command: LaunchCommand) -> str:
    """Return the run id that the user chose to identify this training run, or "" if there is none.

    ``--rdzv-id`` counts only with the lmres backend. With other backends it merely names a rendezvous, and scripts
    often hard-code it.
    """
    if request.run_id:
        return request.run_id
    return command.run_id if command.backend == BACKEND else ""


def derived_id(command: LaunchCommand, job: Job, max_nodes: int, directory: str | None) -> str:
    """Derive a run id from the rendezvous id, the job name or the script name, for a launch without an explicit id.

    Args:
        command: The rendezvous options of the wrapped command.
        job: The scheduler's job.
        max_nodes: The maximum number of nodes in the run.
        directory: The checkpoint directory, if any. With a directory, the id includes a digest of the command.
    """
    args = command.program_args
    name = command.run_id
    min_nodes = command.nodes[0] if command.nodes else 1
    spans_jobs = 0 < job.allocated < min_nodes and job.tasks_per_host == 1

    if job.name and not spans_jobs and (not name or name.isdecimal()):
        name = job.name
    elif name and directory:
        earlier_id = earlier_run_id(name, command_digest(args))
        if _has_files(directory, earlier_id):
            return earlier_id
        if _RANDOM_ID.fullmatch(name):
            name = "" if spans_jobs else job.name
    elif job.name and not spans_jobs and _RANDOM_ID.fullmatch(name):  # a requeued job must find its state
        name = job.name

    if not name:
        name = Path(args[0]).name.removesuffix(".py")
        if max_nodes == 1:
            args = [*args, str(Path.cwd())]
            if not directory:
                name += f"-{os.getpid()}"

    if max_nodes == 1 and job.count > 1:  # each task is a separate run
        name += f"-{job.index}"
    if directory:
        return f"{name}-{command_digest(args)}"
    return name


def command_digest(args: Sequence[str]) -> str:
    """Hash a command's arguments, together with the contents of any YAML and TOML files that they name.

    The digest is part of stored run ids, so the algorithm must not change.
    """
    digest = hashlib.sha256(os.fsencode("\0".join(args)))
    for arg in args:
        path = Path(_option_value(arg))
        with contextlib.suppress(OSError):  # the argument is not a readable file
            if arg.endswith((".yaml", ".yml", ".toml")) and path.is_file():
                digest.update(path.read_bytes())
    return digest.hexdigest()[:8]


def command_inputs(command: LaunchCommand) -> dict[str, str]:
    """Return digests of the environment variables that the command's scripts and configuration files refer to.

    The result is keyed by variable name, and includes the working directory as ``PWD``. No other inputs of a training
    run are known before its setup runs.
    """
    return program_inputs(command.program_args, is_module=runs_module(command))


def runs_module(command: LaunchCommand) -> bool:
    """Return whether the worker's first argument is the name of a module, instead of a path."""
    return "-m" in command.program[1:3]


def program_inputs(args: Sequence[str], *, is_module: bool) -> dict[str, str]:
    """Return the ``command_inputs`` for a worker's command without the interpreter."""
    files = [_option_value(arg) for arg in args if arg.endswith((".py", ".sh", *CONFIG_SUFFIXES))]
    if is_module:
        module_parts = args[0].split(".")
        folders = [".", *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
        files += [f"{Path(folder, *module_parts)}.py" for folder in folders]
    return value_digests(referenced_env_variables(files, os.environ) | {"PWD": str(Path.cwd())})


def _option_value(argument: str) -> str:
    """Return the ``VALUE`` of ``NAME=VALUE``, or the whole argument if it has no equals sign."""
    _, _, value = argument.rpartition("=")
    return value


def _folder_names(run_id: str) -> dict[str, str]:
    """Return the name under which a run writes files, by mode. In quorum mode, it is that of the first replica."""
    return {"restart": run_id, "quorum": f"{run_id}.0"}


def _has_files(directory: str, run_id: str) -> bool:
    """Return whether the run has left checkpoints, or other files that its next job needs, in either mode."""
    for name in _folder_names(run_id).values():
        folder = run_folder(directory, name)
        with contextlib.suppress(OSError, ConfigError):  # the agent reports a directory that cannot be read
            if any(
                entry.name not in (JOB_LOCK_NAME, JOBS_NAME, HISTORY_NAME)
                for entry in open_storage(folder).list(folder)
            ):
                return True
    return False


def checkpoint_modes(directory: str, run_id: str) -> list[str]:
    """Return the modes in which this run has written checkpoints."""
    modes = []
    for mode, name in _folder_names(run_id).items():
        with contextlib.suppress(OSError, ConfigError):  # the agent reports a directory that cannot be read
            if has_steps(directory, name):
                modes.append(mode)
    return modes
