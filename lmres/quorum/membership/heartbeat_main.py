"""Show to others that a process is alive: the process of a ``Heartbeat``.

It sends a byte to each watcher, several times a second, except while the watched process is stopped. It ends with that
process, which closes the connections. A thread of the watched process could not do this: a call that holds Python's
interpreter lock, such as ``pickle.load`` of a large file, would make the process look dead.

It is started by path with ``python -I -S`` and imports nothing else, so it starts in a hundredth of a second.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
import time

INTERVAL_S = 0.25
SIGN = b"."
_END_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def main(listener: socket.socket, pid: int) -> None:
    for number in _END_SIGNALS:  # the job's processes all get them
        signal.signal(number, signal.SIG_IGN)
    pidfd = os.pidfd_open(pid)
    if os.getppid() != pid:
        return
    listener.setblocking(False)
    poller = select.poll()
    for each in (pidfd, listener.fileno()):
        poller.register(each, select.POLLIN)
    watchers: list[socket.socket] = []
    due_s = 0.0
    while True:
        ready = {number for number, _ in poller.poll(max(0.0, due_s - time.monotonic()) * 1000)}
        if pidfd in ready:
            return
        if listener.fileno() in ready:
            try:
                watcher, _ = listener.accept()
                watcher.setblocking(False)
                watchers.append(watcher)
                due_s = 0.0  # it may only want to know whether the process runs
            except OSError:  # the watcher has left, or no descriptor is free
                time.sleep(INTERVAL_S / 10)
        if time.monotonic() >= due_s:
            due_s = time.monotonic() + INTERVAL_S
            if not _is_stopped(pid):
                watchers = [watcher for watcher in watchers if _send_sign(watcher)]


def _send_sign(watcher: socket.socket) -> bool:
    """Return False if the watcher has left. Its connection is then closed."""
    try:
        watcher.send(SIGN)
    except BlockingIOError:  # it does not read, but may be alive
        pass
    except OSError:
        watcher.close()
        return False
    return True


def _is_stopped(pid: int) -> bool:
    """Return whether the process does not run because of a signal or a debugger."""
    with open(f"/proc/{pid}/stat", "rb") as stat:
        return stat.read().rpartition(b") ")[2][:1] in b"Tt"


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2]))
