"""What an agent's end means for the container around it, and for the scheduler that reads its exit code.

When the first process of a container ends, the kernel kills all others. A store process there does not outlive its
agent, although it has a session of its own.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

import psutil

from lmres.errors import ConfigError, ExitCode

STORE_VARIABLE = "LMRES_STORE_ENDS_WITH_AGENT"
LEAVE_VARIABLE = "LMRES_LEAVE_CODE"
INIT_PROGRAMS = frozenset({"tini", "tini-static", "docker-init", "podman-init", "catatonit", "dumb-init", "bwrap"})
"""These start one child and end with it. Their younger children are orphans."""
WRAPPER_PROGRAMS = frozenset({"sh", "bash", "dash", "ash", "zsh", "uv", "timeout"})


def is_main_process(process: psutil.Process) -> bool:
    """Return whether the container ends with this process: each one above it ends with its child."""
    with contextlib.suppress(psutil.Error, OSError):  # a process has just ended, or belongs to another user
        while process.ppid() != 0:
            parent = psutil.Process(process.ppid())
            if not _exits_with_child(parent, process):
                break
            process = parent
    return process.pid == 1


def _exits_with_child(parent: psutil.Process, child: psutil.Process) -> bool:
    # The kernel names a script's process after the script; its command line begins with the shell.
    command_line = parent.cmdline() or [parent.name()]
    name = Path(command_line[0]).name
    if name not in INIT_PROGRAMS | WRAPPER_PROGRAMS:
        return False

    siblings = [sibling for sibling in parent.children() if sibling.pid != child.pid]
    if name in INIT_PROGRAMS:
        return not any(sibling.create_time() < child.create_time() for sibling in siblings)

    has_same_name_sibling = any(sibling.name() == child.name() for sibling in siblings)
    is_interactive = parent.terminal() is not None and os.getpgid(parent.pid) != os.getpgid(child.pid)
    is_adopted = os.getsid(parent.pid) != os.getsid(child.pid)  # an orphan of ssh or docker exec
    return not (has_same_name_sibling or is_interactive or is_adopted)


def store_ends_with_agent(environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether a store that this process starts is killed when this process ends. Raises ConfigError."""
    value = environ.get(STORE_VARIABLE, "")
    if value not in ("", "0", "1"):
        raise ConfigError(f"{STORE_VARIABLE}: found {value!r}, expected 1 or 0; unset it for automatic detection")
    if value:
        return value == "1"
    return is_main_process(psutil.Process())


def leave_exit_code(environ: Mapping[str, str] = os.environ) -> int:
    """Return the exit code of an agent that leaves a run which another agent can continue. Raises ConfigError."""
    value = environ.get(LEAVE_VARIABLE) or str(int(ExitCode.TRAINING_FAILED))
    is_short_number = value.isascii() and value.isdecimal() and len(value) <= 3
    if not (is_short_number and 1 <= int(value) <= 255):
        raise ConfigError(f"{LEAVE_VARIABLE}: found {value!r}, expected an exit code from 1 to 255, such as 143")
    return int(value)
