"""Write a line of lmres inside a worker, which must not stop because nobody reads its output.

If an agent listens, it writes the line, once for all its workers. Otherwise the line goes to the standard error.

The descriptor is shared with the program and with other processes, so it must not be made non-blocking. A pipe is
therefore opened a second time. Anything else is asked whether it has room.

The worker imports this before anything of the user, so it must not import slow modules.
"""

from __future__ import annotations

import os
import select
import stat
from os import open as _open  # bound now: a program may replace it

TYPE_CHECKING = False  # defined here because importing typing is slow
if TYPE_CHECKING:
    from collections.abc import Callable

_SLOW_READER_MS = 50
_LMRES_PREFIX = "lmres: "
_agent_sink: Callable[[str, str], bool] | None = None


def set_agent_log_sink(sink: Callable[[str, str], bool]) -> None:
    """Give the lines of lmres to the agent from now on. ``tell(text, level)`` returns whether it has taken one."""
    global _agent_sink
    _agent_sink = sink


def log_via_agent(text: str, level: str) -> bool:
    """Return whether an agent has taken this text for its log. ``level``: as in ``observe.log_level``."""
    return _agent_sink is not None and _agent_sink(text, level)


def write_log_line(line: str, descriptor: int = 2, *, level: str = "warning") -> None:
    """Write the line and a line break. It is dropped if the descriptor is closed or stays full. Never raises."""
    if line.startswith(_LMRES_PREFIX) and log_via_agent(line.removeprefix(_LMRES_PREFIX), level):
        return

    unwritten = line.encode(errors="backslashreplace") + b"\n"
    reopened_fd = None
    try:
        if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
            reopened_fd = _open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        pass  # it is closed, or the pipe of another user

    target = descriptor if reopened_fd is None else reopened_fd
    poller = select.poll()
    try:
        poller.register(target, select.POLLOUT)
        while unwritten and poller.poll(_SLOW_READER_MS):
            written = os.write(target, unwritten[: select.PIPE_BUF])
            unwritten = unwritten[written:]
    except OSError:
        pass  # there is no other place to say it
    finally:
        if reopened_fd is not None:
            os.close(reopened_fd)
