"""Check whether a worker forked from the fork server would behave like a newly started process.

All of these conditions must hold:

1. The command has torchrun's standard form, ``PYTHON -u [-m] PROGRAM ...``. Other commands always start cold.
2. The environments differ only in variables that depend on the rank, the slot or the generation, and no import has read
   those variables. ``LAUNCH_VARIABLES`` is an allowlist, because the variables that matter cannot be listed: torch 2.13
   reads about 330 during its import, and its C++ code reads more that cannot be observed.
3. The agent's working directory, resource limits and other inherited settings are unchanged.
4. No imported file has changed, and no module in the program's directories shadows a preloaded module.
"""

import os
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from itertools import takewhile
from pathlib import Path

import msgspec

from lmres.link.environment import COMMAND_PORT_VARIABLE
from lmres.link.modules import (
    ALL_VARIABLES,
    ENV_ENTRY_PREFIX,
    LATE_IMPORT_PREFIX,
    LOAD_TIME_ENV_PREFIXES,
    USER_MODULE_PREFIX,
    env_name_of,
    file_stamp,
    has_value,
    without_value,
)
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
        "LMRES_CODE",
        "LMRES_GENERATION",
        "LMRES_KEY_FILES",
        "LMRES_NODE_ID",
        "LMRES_QUORUM_HEAL_ADDRESSES",
        "LMRES_QUORUM_VERSION",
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
"""Environment variables that may differ between the workers of a program, or between generations.

torch and numpy read none of them at import time (checked with torch 2.13). If another package does, the fork server
reports it.
"""
UNKNOWN_VARIABLES = LAUNCH_VARIABLES | {ALL_VARIABLES}
"""What no preloaded module may read, whatever the program."""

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
"""Prefixes of the fields in ``/proc/PID/status`` that a child inherits from its parent."""


def _inherited_settings() -> tuple[str, ...]:
    """Return the process settings that a child inherits implicitly, such as the working directory and limits."""
    status = Path("/proc/self/status").read_text().splitlines()
    inherited_lines = [line for line in status if line.startswith(_INHERITED_STATUS_FIELDS)]
    limits = Path("/proc/self/limits").read_text()
    return (str(Path.cwd()), limits, *inherited_lines)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerLaunch:
    """The command, environment and process settings with which torch starts, or is expected to start, a worker.

    Attributes:
        args: The worker's command line.
        env: The worker's environment, with lmres's bootstrap directory first in ``PYTHONPATH``.
        inherited: The agent's working directory, resource limits and other settings that a child inherits.
    """

    args: tuple[str, ...]
    env: Mapping[str, str]
    inherited: tuple[str, ...] = field(default_factory=_inherited_settings)


class ImportReport(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="ready"):
    """The fork server's reply after successful imports, which describes what those imports depended on."""

    pid: int
    modules: int
    """The number of modules loaded in the fork server."""
    readers: dict[str, list[str]]
    """Maps each environment variable that was read to the modules that read it at their import.

    The key ``ALL_VARIABLES`` means that an import enumerated the environment.
    """
    starters: dict[str, str]
    """Describes each module whose import has left a thread or a child process behind."""
    set: frozenset[str]
    """The environment variable assignments made by the imports or requested by the agent, as ``$NAME=CHECKSUM``."""
    set_by_imports: frozenset[str]
    """The entries of ``set`` whose variables the imports have changed."""
    tops: frozenset[str]
    """The names of the loaded top-level modules."""
    files: dict[str, list[int]]
    """The ``file_stamp`` of each imported file, by path, for detecting later changes."""


class UnsafeImport(msgspec.Struct, frozen=True, tag_field="kind", tag="unfit"):
    """The fork server's final reply if an import had a side effect that makes forking unsafe.

    Attributes:
        name: The module that the next server should skip, or None if skipping one would not help.
        reason: A description of the side effect, for the log.
    """

    name: str | None
    reason: str


class Obstacle(msgspec.Struct, frozen=True, tag_field="kind", tag="obstacle"):
    """The fork server's notice, during its imports, that it has imported a module that the next server must skip."""

    reason: str


class Dependents(msgspec.Struct, frozen=True, tag_field="kind", tag="dependents"):
    """The fork server's list of the modules that cannot be imported without certain others."""

    modules: list[str]


def cold_start_reason(server_launch: WorkerLaunch, imports: ImportReport, launch: WorkerLaunch) -> str | None:
    """Return why a worker must start as a new process, or None if it can safely be forked.

    Args:
        server_launch: How the fork server was started.
        imports: The fork server's report on its imports.
        launch: How torch wants to start the worker.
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
    """Describe how a worker's launch differs from the fork server's, or return None if the two are compatible."""
    if server_launch.args != launch.args:
        return "the command has changed"
    for name in sorted((server_launch.env.keys() | launch.env.keys()) - LAUNCH_VARIABLES):
        if server_launch.env.get(name) != launch.env.get(name):
            return f"the environment variable {name} has changed since the fork server started"
    if server_launch.inherited != launch.inherited:
        return "the agent's process settings (such as its working directory or resource limits) have changed"
    return None


def launch_readers(imports: ImportReport) -> dict[str, str]:
    """Return the modules that have read a variable that differs between workers, each with such a variable."""
    variables = sorted(imports.readers.keys() & UNKNOWN_VARIABLES)
    return {module: variable for variable in variables for module in imports.readers[variable]}


def program_readers(requested: Sequence[str], wanted: Sequence[str], imports: ImportReport) -> dict[str, str]:
    """Return the modules that depend on a variable that the program sets to a value that the fork server never had.

    A module that the program imports before it first sets the variable does not depend on the value. If libraries read
    the variable unobserved, all other modules may. Each module is returned with such a variable.

    Args:
        requested: The import list that the server has executed.
        wanted: The program's import list.
        imports: The fork server's report on its imports.
    """
    assignments = [entry for entry in requested if entry.startswith(ENV_ENTRY_PREFIX)]
    modules = [entry for entry in requested if not entry.startswith(ENV_ENTRY_PREFIX)]
    unknown = {env_name_of(entry) for entry in assignments if without_value(entry) not in imports.set}
    readers: dict[str, str] = {}
    for variable in sorted(unknown):
        earlier = set(_entries_before(variable, wanted))
        candidates = modules if variable.startswith(LOAD_TIME_ENV_PREFIXES) else imports.readers.get(variable, ())
        readers |= {module: variable for module in candidates if module not in earlier}
    return readers


def _entries_before(variable: str, entries: Iterable[str]) -> Iterable[str]:
    return takewhile(lambda entry: not (entry.startswith(ENV_ENTRY_PREFIX) and env_name_of(entry) == variable), entries)


def merge_imports(known: Sequence[str], report: Sequence[str]) -> tuple[str, ...]:
    """Extend an import list by the report of another worker, or of a later start.

    Only the first report orders the variables correctly among the imports. Any other value differs between workers or
    between starts, so it is dropped. A variable that the first report lacks may be set before any import.
    """
    if not known:
        return tuple(report)
    known_entries = set(map(without_value, known))
    variables = {env_name_of(entry) for entry in known if entry.startswith(ENV_ENTRY_PREFIX)}
    presets = {without_value(entry) for entry in known if has_value(entry)}
    entries = [without_value(entry) for entry in report]
    last_preset = max((index for index, entry in enumerate(entries) if entry in presets), default=0)

    first = []
    last = []
    for index, entry in enumerate(entries):
        if entry in known_entries:
            continue
        if entry.startswith(ENV_ENTRY_PREFIX) and env_name_of(entry) not in variables:
            first.append(entry)
        elif index < last_preset and not entry.startswith((ENV_ENTRY_PREFIX, USER_MODULE_PREFIX, LATE_IMPORT_PREFIX)):
            # At the end of the list, this module would see a variable that the program only sets after its import.
            if LATE_IMPORT_PREFIX + entry not in known_entries:
                last.append(LATE_IMPORT_PREFIX + entry)
        else:
            last.append(entry)
    return (*first, *known, *last)


def has_other_environment(requested: Sequence[str], wanted: Sequence[str], imports: ImportReport) -> bool:
    """Return whether the fork server has imported a module under other environment variables than the program does.

    Args:
        requested: The import list that the server has executed.
        wanted: The program's import list.
        imports: The fork server's report on its imports.
    """
    applied = [entry for entry in requested if has_value(entry)]
    assignments = [entry for entry in wanted if has_value(entry)]
    if applied != assignments[: len(applied)]:
        return True

    wanted_counts = _assignments_before(wanted)
    for module, count in _assignments_before(requested).items():
        wanted_count = wanted_counts.get(module, count)
        if wanted_count < count:
            return True
        # A missed assignment is harmless only if an import has made it in the server too.
        missed = assignments[count:wanted_count]
        if any(without_value(entry) not in imports.set_by_imports for entry in missed):
            return True
    return False


def _assignments_before(entries: Sequence[str]) -> dict[str, int]:
    """Return for each module of an import list how many environment variables were assigned before its import."""
    counts: dict[str, int] = {}
    count = 0
    for entry in entries:
        if has_value(entry):
            count += 1
        else:
            counts.setdefault(entry, count)
    return counts


def _shadowing_reason(
    launch: WorkerLaunch, top_level_modules: Collection[str], imported: Collection[str]
) -> str | None:
    """Check whether a new process would import a module from the program's directories instead of a preloaded one.

    Args:
        launch: How torch wants to start the worker.
        top_level_modules: The names of the top-level modules loaded in the fork server.
        imported: The paths of the files that the fork server imported.

    Returns:
        The reason for a cold start, or None if no module is shadowed.
    """
    _bootstrap_path, *user_paths = launch.env.get("PYTHONPATH", "").split(os.pathsep)
    folders = {Path(entry).absolute() for entry in user_paths}
    target = launch.args[2]
    if target == "-m":
        folders.add(Path.cwd())
    else:
        script = Path(target).absolute()
        if script.is_dir():
            folders.add(script)
        else:  # check the script's directory both before and after resolving symlinks
            folders |= {script.parent, script.resolve().parent}

    for folder in sorted(folders):
        try:
            names = {entry.name.partition(".")[0] for entry in folder.iterdir()}
        except FileNotFoundError:
            continue  # a missing directory cannot shadow anything
        except OSError as error:
            return f"cannot list the files of {folder}: {error.strerror}"

        for name in sorted(names.intersection(top_level_modules)):
            spec = PathFinder.find_spec(name, [str(folder)])
            if spec is not None and spec.has_location and spec.origin not in imported:
                return f"{spec.origin} has the name of an installed module"
    return None
