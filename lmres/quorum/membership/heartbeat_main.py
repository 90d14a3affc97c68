"""Show to others that a process is alive: the process of a ``Heartbeat``.

It sends a byte to each watcher, several times a second, except while the watched process is stopped. It ends with that
process, which closes the connections. A thread of the watched process could not do this: a call that holds Python's
interpreter lock, such as ``pickle.load`` of a large file, would make the process look dead. Nor
is a process dead while gdb or py-spy holds it: the other replicas wait, as they would without lmres.

It is started by path with ``python -I -S`` and imports only ``linux``, so it starts in a hundredth of a second.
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
    for signum in linux.JOB_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)

    listener.setblocking(False)
    poller = select.poll()
    poller.register(listener, select.POLLIN)
    try:
        pidfd = linux.pidfd_open(pid)
        poll_interval_s = INTERVAL_S
        poller.register(pidfd, select.POLLIN)
    except OSError:  # the kernel has no pidfds: only a new parent shows the end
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
                next_beat_s = 0.0  # it may only want to know whether the process runs
            except OSError:  # the watcher has left, or no descriptor is free
                time.sleep(INTERVAL_S / 10)

        if time.monotonic() >= next_beat_s:
            next_beat_s = time.monotonic() + INTERVAL_S
            if not _is_stopped(pid):
                watchers = [watcher for watcher in watchers if _send_heartbeat(watcher)]


def _send_heartbeat(watcher: socket.socket) -> bool:
    """Return False if the watcher has left. Its connection is then closed."""
    try:
        watcher.send(HEARTBEAT_BYTE)
    except BlockingIOError:  # it does not read, but may be alive
        pass
    except OSError:
        watcher.close()
        return False
    return True


def _is_stopped(pid: int) -> bool:
    """Return whether a signal has stopped the process. One that a debugger holds (state ``t``) counts as running."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as stat:
            _, _, fields_after_name = stat.read().rpartition(b") ")
            return fields_after_name.startswith(b"T")
    except (FileNotFoundError, ProcessLookupError):  # it has just ended
        return True


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2]))
