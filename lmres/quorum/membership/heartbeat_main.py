"""The helper process of a ``Heartbeat``, which sends heartbeats on behalf of its parent.

It sends a byte to each watcher several times a second, except while the parent is stopped. It exits with the parent,
which closes the connections. A thread in the parent would not work: a long call that holds the GIL, such as
``pickle.load`` of a large file, would make the parent look dead. Heartbeats also continue while gdb or py-spy holds the
parent, so the other replicas wait, as they would without lmres.

The helper keeps at most ``MAX_WATCHERS`` connections, or fewer if it runs out of descriptors. It makes room by closing
the oldest one, after a ``RECONNECT_BYTE`` that tells a monitor not to mistake this for the parent's exit.

The script is run by path with ``python -I -S`` and imports only ``linux`` from lmres, so it starts in about 10 ms.
"""

import errno
import os
import select
import signal
import socket
import sys
import time

if __name__ == "__main__":
    sys.path.append(__file__.rsplit("/", 4)[0])  # the folder that holds ``lmres``

from lmres.system import linux

INTERVAL_S = 0.25
HEARTBEAT_BYTE = b"."
RECONNECT_BYTE = b"r"
MAX_WATCHERS = 64
"""A process has one monitor, and each other member may probe it briefly."""
_PARENT_POLL_S = 0.02


def main(listener: socket.socket, pid: int) -> None:
    """Accept watchers on ``listener`` and send them heartbeats, until the parent process ``pid`` exits."""
    for signum in linux.JOB_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)

    try:
        stat_fd = os.open(f"/proc/{pid}/stat", os.O_RDONLY)  # only once, so that a heartbeat needs no free descriptor
    except (FileNotFoundError, ProcessLookupError):  # the parent has exited already
        return

    listener.setblocking(False)
    poller = select.poll()
    poller.register(listener, select.POLLIN)
    try:
        pidfd = linux.pidfd_open(pid)
        poll_interval_s = INTERVAL_S
        poller.register(pidfd, select.POLLIN)
    except OSError:  # the kernel has no pidfds, so detect the exit by polling the parent pid
        pidfd = None
        poll_interval_s = _PARENT_POLL_S

    watchers: list[socket.socket] = []
    next_beat_s = 0.0
    while os.getppid() == pid:
        until_due_s = max(0.0, next_beat_s - time.monotonic())
        ready_fds = {fd for fd, _ in poller.poll(min(poll_interval_s, until_due_s) * 1000)}
        if pidfd in ready_fds:
            return

        if listener.fileno() in ready_fds and _accept(listener, watchers):
            next_beat_s = 0.0  # answer immediately, since this may be a one-off liveness probe

        if time.monotonic() >= next_beat_s:
            next_beat_s = time.monotonic() + INTERVAL_S
            if not _is_stopped(stat_fd):
                watchers = [watcher for watcher in watchers if _send(watcher, HEARTBEAT_BYTE)]


def _accept(listener: socket.socket, watchers: list[socket.socket]) -> bool:
    """Add a pending connection to ``watchers``, making room for it if necessary. Return whether that succeeded."""
    try:
        watcher, _ = listener.accept()
    except OSError as error:
        if error.errno == errno.EMFILE and watchers:
            _dismiss(watchers.pop(0))
        else:  # the watcher disconnected, or the whole host lacks descriptors or memory
            time.sleep(INTERVAL_S / 10)
        return False
    watcher.setblocking(False)
    watchers.append(watcher)
    if len(watchers) > MAX_WATCHERS:
        _dismiss(watchers.pop(0))
    return True


def _dismiss(watcher: socket.socket) -> None:
    _send(watcher, RECONNECT_BYTE)
    watcher.close()


def _send(watcher: socket.socket, byte: bytes) -> bool:
    """Send one byte. If the watcher has disconnected, close its socket and return False."""
    try:
        watcher.send(byte)
    except BlockingIOError:  # the watcher is not reading, but may be alive
        pass
    except OSError:
        watcher.close()
        return False
    return True


def _is_stopped(stat_fd: int) -> bool:
    """Return whether a signal has stopped a process. A debugger's stop (state ``t``) counts as running.

    Args:
        stat_fd: The process's open ``/proc/PID/stat``.
    """
    try:
        _, _, fields_after_name = os.pread(stat_fd, 4096, 0).rpartition(b") ")
    except ProcessLookupError:  # the process just exited
        return True
    return fields_after_name.startswith(b"T")


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2]))
