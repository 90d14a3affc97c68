"""The helper process of a ``Heartbeat``, which sends heartbeats on behalf of its parent.

It sends a byte to each watcher several times a second, except while the parent is stopped. It exits with the parent,
which closes the connections. A thread in the parent would not work: a long call that holds the GIL, such as
``pickle.load`` of a large file, would make the parent look dead. Heartbeats also continue while gdb or py-spy holds the
parent, so the other replicas wait, as they would without lmres.

The script is run by path with ``python -I -S`` and imports only ``linux`` from lmres, so it starts in about 10 ms.
"""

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
_PARENT_POLL_S = 0.02


def main(listener: socket.socket, pid: int) -> None:
    """Accept watchers on ``listener`` and send them heartbeats, until the parent process ``pid`` exits."""
    for signum in linux.JOB_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)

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

        if listener.fileno() in ready_fds:
            try:
                watcher, _ = listener.accept()
                watcher.setblocking(False)
                watchers.append(watcher)
                next_beat_s = 0.0  # answer immediately, since this may be a one-off liveness probe
            except OSError:  # the watcher disconnected, or no file descriptor is free
                time.sleep(INTERVAL_S / 10)

        if time.monotonic() >= next_beat_s:
            next_beat_s = time.monotonic() + INTERVAL_S
            if not _is_stopped(pid):
                watchers = [watcher for watcher in watchers if _send_heartbeat(watcher)]


def _send_heartbeat(watcher: socket.socket) -> bool:
    """Send one heartbeat. If the watcher has disconnected, close its socket and return False."""
    try:
        watcher.send(HEARTBEAT_BYTE)
    except BlockingIOError:  # the watcher is not reading, but may be alive
        pass
    except OSError:
        watcher.close()
        return False
    return True


def _is_stopped(pid: int) -> bool:
    """Return whether a signal has stopped the process. A debugger's stop (state ``t``) counts as running."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as stat:
            _, _, fields_after_name = stat.read().rpartition(b") ")
            return fields_after_name.startswith(b"T")
    except (FileNotFoundError, ProcessLookupError):  # the process just exited
        return True


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2]))
