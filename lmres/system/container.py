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
INITS = frozenset({"tini", "tini-static", "docker-init", "podman-init", "catatonit", "dumb-init", "bwrap"})
"""These start one child and end with it. Their younger children are orphans."""
WRAPPERS = frozenset({"sh", "bash", "dash", "ash", "zsh", "uv", "timeout"})


def is_main_process(process: psutil.Process) -> bool:
    """Return whether the container ends with this process: each one above it ends with its child."""
    with contextlib.suppress(psutil.Error, OSError):  # a process has just ended, or belongs to another user
        while process.ppid() != 0 and _ends_with_child(parent := psutil.Process(process.ppid()), process):
            process = parent
    return process.pid == 1


def _ends_with_child(parent: psutil.Process, child: psutil.Process) -> bool:
    # The kernel names a script's process after the script; its command line begins with the shell.
    name = Path((parent.cmdline() or [parent.name()])[0]).name
    if name not in INITS | WRAPPERS:
        return False
    others = [other for other in parent.children() if other.pid != child.pid]
    if name in INITS:
        return not any(other.create_time() < child.create_time() for other in others)
    has_twin = any(other.name() == child.name() for other in others)
    is_interactive = parent.terminal() is not None and os.getpgid(parent.pid) != os.getpgid(child.pid)
    has_adopted = os.getsid(parent.pid) != os.getsid(child.pid)  # an orphan of ssh or docker exec
    return not (has_twin or is_interactive or has_adopted)


def store_ends_with_agent(environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether a store that this process starts is killed when this process ends. Raises ConfigError."""
    given = environ.get(STORE_VARIABLE, "")
    if given not in ("", "0", "1"):
        raise ConfigError(f"{STORE_VARIABLE}: found {given!r}, expected 1 or 0; unset it to let the agent find out")
    if given:
        return given == "1"
    return is_main_process(psutil.Process())


def leave_code(environ: Mapping[str, str] = os.environ) -> int:
    """Return the exit code of an agent that leaves a run which another agent can continue. Raises ConfigError."""
    given = environ.get(LEAVE_VARIABLE) or str(int(ExitCode.TRAINING_FAILED))
    if not (given.isascii() and given.isdecimal() and len(given) <= 3 and 1 <= int(given) <= 255):
        raise ConfigError(f"{LEAVE_VARIABLE}: found {given!r}, expected an exit code from 1 to 255, such as 143")
    return int(given)
