"""Write log lines from inside a worker without stalling it when nobody reads its output.

If an agent is connected, it receives each line and logs it once for all its workers. Otherwise the line goes to stderr.

That descriptor is shared with the program and with other processes, so it must not be made non-blocking. A pipe is
therefore reopened in non-blocking mode, and any other file is just polled before each write.

Workers import this module before any user code, so its imports must stay cheap.
"""

from __future__ import annotations

import os
import select
import stat
from os import open as _open  # bound at import time, because the program may patch os.open

TYPE_CHECKING = False  # defined here because importing typing is slow
if TYPE_CHECKING:
    from collections.abc import Callable

_SLOW_READER_MS = 50
_LMRES_PREFIX = "lmres: "
_agent_sink: Callable[[str, str], bool] | None = None


def set_agent_log_sink(sink: Callable[[str, str], bool]) -> None:
    """Route subsequent lmres log lines to the agent.

    Args:
        sink: Called as ``sink(text, level)``. Returns whether the line was accepted.
    """
    global _agent_sink
    _agent_sink = sink


def log_via_agent(text: str, level: str) -> bool:
    """Offer a log line to the agent, and return whether it was accepted.

    Args:
        text: The message, without the "lmres: " prefix.
        level: A level name, as in the policy's ``observe.log_level``.
    """
    return _agent_sink is not None and _agent_sink(text, level)


def write_log_line(line: str, descriptor: int = 2, *, level: str = "warning") -> None:
    """Log a line through the agent, or else write it to a file descriptor. Never raises.

    Args:
        line: The text, without a trailing newline. Only lines that start with "lmres: " are offered to the agent.
        descriptor: The fallback destination. The line is dropped if this descriptor is closed or stays full.
        level: The level at which the agent logs the line.
    """
    if line.startswith(_LMRES_PREFIX) and log_via_agent(line.removeprefix(_LMRES_PREFIX), level):
        return

    unwritten = line.encode(errors="backslashreplace") + b"\n"
    reopened_fd = None
    try:
        if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
            reopened_fd = _open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        pass  # the descriptor is closed, or the pipe belongs to another user

    target = descriptor if reopened_fd is None else reopened_fd
    poller = select.poll()
    try:
        poller.register(target, select.POLLOUT)
        while unwritten and poller.poll(_SLOW_READER_MS):
            written = os.write(target, unwritten[: select.PIPE_BUF])
            unwritten = unwritten[written:]
    except OSError:
        pass  # there is nowhere else to report the error
    finally:
        if reopened_fd is not None:
            os.close(reopened_fd)
