"""Let restarted workers reread the standard input, as in ``torchrun train.py < settings``.

Workers inherit the agent's stdin, so the first generation would consume the input that later generations need. A file
is rewound. A pipe is refilled, provided that its writer had finished when the agent started. Input from a terminal or
from a pipe that is still open cannot be repeated.
"""

import fcntl
import logging
import os
import select
import stat

log = logging.getLogger("lmres")

_STDIN = 0


class StandardInput:
    """Records the state of this process's stdin without consuming it, so that the state can be restored later."""

    def __init__(self) -> None:
        self._offset: int | None = None
        self._piped = b""
        try:
            mode = os.fstat(_STDIN).st_mode
            if stat.S_ISREG(mode):
                self._offset = os.lseek(_STDIN, 0, os.SEEK_CUR)
            elif stat.S_ISFIFO(mode) and _poll_stdin() == select.POLLIN | select.POLLHUP:
                self._piped = _refill_pipe(None)
        except OSError as error:
            log.debug("restarted workers will not be able to reread the standard input: %s", error)

    def rewind(self) -> None:
        """Restore stdin to the recorded state. Call this before restarting the workers."""
        try:
            if self._offset is not None:
                os.lseek(_STDIN, self._offset, os.SEEK_SET)
            elif self._piped:
                _refill_pipe(self._piped)
        except OSError as error:
            log.warning("failed to rewind the standard input, so the restarted workers cannot read it again: %s", error)


def _poll_stdin() -> int:
    poller = select.poll()
    poller.register(_STDIN, select.POLLIN)
    return dict(poller.poll(0)).get(_STDIN, 0)


def _refill_pipe(contents: bytes | None) -> bytes:
    """Drain the stdin pipe, refill it with ``contents``, and return the drained bytes.

    If ``contents`` is None, the drained bytes are written back.
    """
    pipe = os.open(f"/proc/self/fd/{_STDIN}", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        try:
            unread = os.read(pipe, fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ))
        except BlockingIOError:
            unread = b""
        os.write(pipe, unread if contents is None else contents)
        return unread
    finally:
        os.close(pipe)
