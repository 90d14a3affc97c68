"""Detect whether an agent's exit terminates its container, and choose the exit code that the scheduler sees.

When PID 1 of a container exits, the kernel kills all other processes in it. In that case a store process cannot outlive
its agent, even though it runs in a separate session.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

import psutil

from lmres.errors import ConfigError

STORE_VARIABLE = "LMRES_STORE_ENDS_WITH_AGENT"
LEAVE_VARIABLE = "LMRES_LEAVE_CODE"
INIT_PROGRAMS = frozenset({"tini", "tini-static", "docker-init", "podman-init", "catatonit", "dumb-init", "bwrap"})
"""Init processes that start one child and exit when it does. Any younger children are adopted orphans."""
WRAPPER_PROGRAMS = frozenset({"sh", "bash", "dash", "ash", "zsh", "uv", "timeout"})


def is_main_process(process: psutil.Process) -> bool:
    """Return whether the container terminates when ``process`` exits.

    That is the case if every ancestor, up to and including PID 1, exits together with its child.
    """
    with contextlib.suppress(psutil.Error, OSError):  # a process just exited, or belongs to another user
        while process.ppid() != 0:
            parent = psutil.Process(process.ppid())
            if not _exits_with_child(parent, process):
                break
            process = parent
    return process.pid == 1


def _exits_with_child(parent: psutil.Process, child: psutil.Process) -> bool:
    """Return whether ``parent`` looks like an init process or a wrapper that only waits for ``child``."""
    # The kernel names a script's process after the script, so the shell's name must come from the command line.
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
    """Return whether a store started by this process would be killed when this process exits.

    ``LMRES_STORE_ENDS_WITH_AGENT`` overrides the detection. Raises ConfigError if its value is invalid.
    """
    value = environ.get(STORE_VARIABLE, "")
    if value not in ("", "0", "1"):
        raise ConfigError(f"{STORE_VARIABLE}: found {value!r}, expected 1 or 0; unset it for automatic detection")
    if value:
        return value == "1"
    return is_main_process(psutil.Process())


def leave_exit_code(environ: Mapping[str, str] = os.environ) -> int | None:
    """Return the user's exit code for an agent that leaves a run which another agent can continue, or None.

    Raises ConfigError if the value of ``LMRES_LEAVE_CODE`` is invalid.
    """
    value = environ.get(LEAVE_VARIABLE)
    if not value:
        return None
    is_short_number = value.isascii() and value.isdecimal() and len(value) <= 3
    if not (is_short_number and 1 <= int(value) <= 255):
        raise ConfigError(f"{LEAVE_VARIABLE}: found {value!r}, expected an exit code from 1 to 255, such as 143")
    return int(value)
