"""Check whether a fork of the fork server behaves as a new process would.

1. The command is torchrun's own: ``PYTHON -u [-m] PROGRAM ...``. Other commands always start cold.
2. The environment differs only in variables that belong to a rank, a place in the group or a generation, and no import
   has read them. The list names the variables that may differ, not those that matter: torch 2.13 reads about 330
   variables while it is imported, and its C++ code reads more that cannot be observed.
3. The agent still passes on the same folder and limits.
4. No imported file has changed, and the program's folder has no module that would be imported instead.
"""

import os
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path

import msgspec

from lmres.link.environment import COMMAND_PORT_VARIABLE
from lmres.link.modules import ALL_VARIABLES, LOAD_TIME_ENV_PREFIXES, env_name_of, file_stamp, without_value
from lmres.rendezvous.workers.task_variables import TASK_VARIABLES

LAUNCH_VARIABLES = frozenset(
    {
        *TASK_VARIABLES,
        COMMAND_PORT_VARIABLE,
        "RANK",
        "LOCAL_RANK",
        "WORLD_SIZE",
        "LOCAL_WORLD_SIZE",
        "GROUP_RANK",
        "GROUP_WORLD_SIZE",
        "ROLE_RANK",
        "ROLE_WORLD_SIZE",
        "ROLE_NAME",
        "MASTER_ADDR",
        "MASTER_PORT",
        "TORCHELASTIC_ERROR_FILE",
        "TORCHELASTIC_MAX_RESTARTS",
        "TORCHELASTIC_RESTART_COUNT",
        "TORCHELASTIC_RUN_ID",
        "TORCHELASTIC_USE_AGENT_STORE",
        "TORCH_ELASTIC_WORKER_IDENTICAL",
        "LMRES_CHECKPOINT",
        "LMRES_GENERATION",
        "LMRES_NODE_ID",
        "LMRES_REPLICA",
        "LMRES_RESTART_CONTEXT",
        "LMRES_RESUME_STEP",
        "LMRES_RUN_ID",
        "LMRES_SLOT",
        "LMRES_STATE_DIR",
        "LMRES_WATCH",
        "LM_RESILIENCY_TORCHRUN_ADAPTER_ATTACHED",
        "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP",
        "LM_RESILIENCY_TORCHRUN_EXPECTED_GENERATION",
        "LM_RESILIENCY_TORCHRUN_NODE_ID",
        "LM_RESILIENCY_TORCHRUN_RESTART_CONTEXT",
        "LM_RESILIENCY_TORCHRUN_RUN_ID",
        "LM_RESILIENCY_GENERATION",
    }
)
"""Variables that differ between the workers of one program, or between its generations. torch and numpy read none of
them during their import (checked with torch 2.13). Other packages may; the fork server then reports it."""

_INHERITED_STATUS_FIELDS = (
    "Umask",
    "Uid",
    "Gid",
    "Groups",
    "Cap",
    "NoNewPrivs",
    "Seccomp",
    "Cpus_allowed",
    "Mems_allowed",
)
"""Lines of ``/proc/PID/status`` that a child shares with its parent."""


def _inherited_settings() -> tuple[str, ...]:
    """Return what a child inherits from this process, beyond the arguments of ``Popen``."""
    status = Path("/proc/self/status").read_text().splitlines()
    inherited_lines = [line for line in status if line.startswith(_INHERITED_STATUS_FIELDS)]
    limits = Path("/proc/self/limits").read_text()
    return (str(Path.cwd()), limits, *inherited_lines)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerLaunch:
    """How torch starts, or will start, a worker. ``env`` is the worker's environment, with the bootstrap's folder first
    in PYTHONPATH. ``inherited``: the agent's folder, limits and other settings."""

    args: tuple[str, ...]
    env: Mapping[str, str]
    inherited: tuple[str, ...] = field(default_factory=_inherited_settings)


class ImportReport(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="ready"):
    """What the fork server with this ``pid`` reports after its imports."""

    pid: int
    modules: int
    """How many it has."""
    by: dict[str, str]
    """For each variable that was read, the import that read it first. ``ALL_VARIABLES`` stands for a listing."""
    set: frozenset[str]
    """The values that variables have got, from the imports or from the agent, as ``$NAME=CHECKSUM``."""
    tops: frozenset[str]
    """The top-level modules."""
    files: dict[str, list[int]]
    """The stamp of each imported file."""


class UnsafeImport(msgspec.Struct, frozen=True, tag_field="kind", tag="unfit"):
    """The last answer of a fork server whose import had a side effect. ``name``: the module to skip, if that helps."""

    name: str | None
    reason: str


def cold_start_reason(server_launch: WorkerLaunch, imports: ImportReport, launch: WorkerLaunch) -> str | None:
    """Return why the worker of ``launch`` must not be forked. None: it may.

    ``started`` and ``imports`` describe the fork server.
    """
    reason = launch_difference(server_launch, launch)
    if reason is not None:
        return reason
    for path, stamp in imports.files.items():
        if file_stamp(path) != stamp:
            return f"{path} has changed since it was imported"
    return _shadowing_reason(launch, imports.tops, imports.files)


def is_from_torchrun(args: Sequence[str]) -> bool:
    """Return whether this is ``PYTHON -u [-m] PROGRAM ...``, as torchrun starts a Python program."""
    python = os.environ.get("PYTHON_EXEC", sys.executable)
    if len(args) < 3:
        return False
    executable, option, target = args[:3]
    return executable == python and option == "-u" and (target == "-m" or not target.startswith("-"))


def launch_difference(server_launch: WorkerLaunch, launch: WorkerLaunch) -> str | None:
    """Return why a process ``started`` in one way must not be used for the ``wanted`` one. None: it may."""
    if server_launch.args != launch.args:
        return "the command has changed"
    for name in sorted((server_launch.env.keys() | launch.env.keys()) - LAUNCH_VARIABLES):
        if server_launch.env.get(name) != launch.env.get(name):
            return f"the environment variable {name} has changed since the fork server started"
    if server_launch.inherited != launch.inherited:
        return "the agent's process settings (such as its working directory or resource limits) have changed"
    return None


def variable_read_too_early(imports: ImportReport, set_by_program: Iterable[str]) -> str | None:
    """Return a variable that an import has read before its value can be known. None: there is none.

    Its value belongs to one worker, or the program sets a value that the fork server has not had.
    """
    program_variables = {env_name_of(entry) for entry in set_by_program if without_value(entry) not in imports.set}
    conflicts = sorted(imports.by.keys() & {*LAUNCH_VARIABLES, *program_variables, ALL_VARIABLES})
    conflicts += sorted(name for name in program_variables if name.startswith(LOAD_TIME_ENV_PREFIXES))
    return conflicts[0] if conflicts else None


def _shadowing_reason(
    launch: WorkerLaunch, top_level_modules: Collection[str], imported: Collection[str]
) -> str | None:
    """Return why a new worker might import a module from the program's folders instead of the installed one. None: it
    does not. ``imported`` holds the paths of the imported files."""
    _bootstrap_path, *user_paths = launch.env.get("PYTHONPATH", "").split(os.pathsep)
    folders = {Path(entry).absolute() for entry in user_paths}
    target = launch.args[2]
    if target == "-m":
        folders.add(Path.cwd())
    else:
        script = Path(target).absolute()
        if script.is_dir():
            folders.add(script)
        else:  # with and without following links
            folders |= {script.parent, script.resolve().parent}

    for folder in sorted(folders):
        try:
            names = {entry.name.partition(".")[0] for entry in folder.iterdir()}
        except FileNotFoundError:
            continue  # nothing can be imported from it
        except OSError as error:
            return f"cannot list the files of {folder}: {error.strerror}"

        for name in sorted(names.intersection(top_level_modules)):
            spec = PathFinder.find_spec(name, [str(folder)])
            if spec is not None and spec.has_location and spec.origin not in imported:
                return f"{spec.origin} has the name of an installed module"
    return None
