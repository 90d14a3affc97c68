"""What an agent's end means for the container around it, and for the scheduler that reads its exit code.

When the first process of a container ends, the kernel kills all others. A store process there does not outlive its
agent, although it has a session of its own.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from lmres.errors import ConfigError, ExitCode

STORE_VARIABLE = "LMRES_STORE_ENDS_WITH_AGENT"
LEAVE_VARIABLE = "LMRES_LEAVE_CODE"
INITS = frozenset({"tini", "tini-static", "docker-init", "podman-init", "catatonit", "dumb-init", "bwrap"})
"""These start one child and end with it. Their younger children are orphans."""
WRAPPERS = frozenset({"sh", "bash", "dash", "ash", "zsh", "uv", "timeout"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Ancestor:
    """A process above the agent. Its *child* is the one that leads to the agent.

    ``has_older``: it has another child that was started before. ``has_twin``: it has another child of the same name.
    ``has_jobs``: it has a terminal and has put the child into another process group, as an interactive shell does.
    ``has_adopted``: the child is in another session, like an orphan of ``ssh`` or ``docker exec``.
    """

    pid: int
    name: str
    has_older: bool = False
    has_twin: bool = False
    has_jobs: bool = False
    has_adopted: bool = False

    @property
    def ends_with_child(self) -> bool:
        if self.name in INITS:
            return not self.has_older
        return self.name in WRAPPERS and not (self.has_twin or self.has_jobs or self.has_adopted)


def is_main_process(pid: int, ancestors: Sequence[Ancestor]) -> bool:
    """Return whether the container ends with this process. ``ancestors``: its parent first."""
    top = ancestors[-1].pid if ancestors else pid
    return top == 1 and all(ancestor.ends_with_child for ancestor in ancestors)


def store_ends_with_agent(environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether a store that this process starts is killed when this process ends. Raises ConfigError."""
    given = environ.get(STORE_VARIABLE, "")
    if given not in ("", "0", "1"):
        raise ConfigError(f"{STORE_VARIABLE}: found {given!r}, expected 1 or 0; unset it to let the agent find out")
    return given == "1" if given else is_main_process(os.getpid(), _ancestors())


def leave_code(environ: Mapping[str, str] = os.environ) -> int:
    """Return the exit code of an agent that leaves a run which another agent can continue. Raises ConfigError."""
    given = environ.get(LEAVE_VARIABLE) or str(int(ExitCode.TRAINING_FAILED))
    if not (given.isascii() and given.isdecimal() and len(given) <= 3 and 1 <= int(given) <= 255):
        raise ConfigError(f"{LEAVE_VARIABLE}: found {given!r}, expected an exit code from 1 to 255, such as 143")
    return int(given)


def _ancestors() -> list[Ancestor]:
    """Return the processes above this one, up to the first that is of no known kind or can not be read."""
    found: list[Ancestor] = []
    child = psutil.Process()
    with contextlib.suppress(psutil.Error, OSError):  # a process has just ended, or belongs to another user
        while child.ppid() != 0:
            parent = psutil.Process(child.ppid())
            # The kernel names a script's process after the script; its command line begins with the shell.
            name = Path((parent.cmdline() or [parent.name()])[0]).name
            if name not in INITS | WRAPPERS:
                return [*found, Ancestor(pid=parent.pid, name=name)]
            others = [other for other in parent.children() if other.pid != child.pid]
            found.append(
                Ancestor(
                    pid=parent.pid,
                    name=name,
                    has_older=any(other.create_time() < child.create_time() for other in others),
                    has_twin=any(other.name() == child.name() for other in others),
                    has_jobs=parent.terminal() is not None and os.getpgid(parent.pid) != os.getpgid(child.pid),
                    has_adopted=os.getsid(parent.pid) != os.getsid(child.pid),
                )
            )
            child = parent
    return found
