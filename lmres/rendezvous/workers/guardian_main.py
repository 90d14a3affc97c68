"""The guardian's process: it kills the workers when the agent cannot.

It holds one end of a socket pair; only the agent has the other end. Each message of the agent is the word ``pulse``
or ``workers``, and then ``PID:STARTED`` for each worker.

1. If the agent dies (its end closes, or its pidfd reports the exit), the guardian kills all workers with their
   descendants, and ends.
2. If the agent sends no pulse within the timeout (it is stopped or stuck), the guardian kills the workers and
   continues to listen. By then the cluster has given their place to others. A message with the seconds of
   silence waits in the socket until the agent runs again.
3. Silence counts only while the guardian itself runs. If the guardian was stopped, or the machine slept or was
   overloaded, the measurement starts again. So it may kill the workers late, but never wrongly.
4. An agent that ends in order kills its guardian.

It is started by path with ``python -I -S`` and imports only ``proctree`` and what that needs, without any other
package. So it needs only about 10 MB. It ignores the terminal's and the job's signals to stop.
"""

import os
import select
import signal
import sys
import time

if __name__ == "__main__":
    sys.path.append(__file__.rsplit("/", 4)[0])  # the folder that holds ``lmres``

from lmres.rendezvous.workers import proctree
from lmres.system import linux

KILL_TIMEOUT_S = 10.0
_MESSAGE_BYTES = 65536
_TICKS_PER_TIMEOUT = 20
_MAX_TICK_S = 0.5
_MAX_GAP_TICKS = 4


class GuardianProcess:
    """The state and the rules of the guardian."""

    def __init__(self, channel: int, agent_pid: int, token: str, timeout_s: float) -> None:
        process = proctree.read_process(agent_pid)
        self.channel = channel
        self.agent_pid = agent_pid
        self.token = token
        self.timeout_s = timeout_s
        self.agent_started = process.started if process is not None else 0
        self.workers: dict[int, int] = {}
        self.tick_s = min(_MAX_TICK_S, timeout_s / _TICKS_PER_TIMEOUT)
        self.last_heartbeat_s = 0.0  # 0: no message yet, so silence does not count
        self.last_tick_s = time.monotonic()
        self.fenced = False

    def read_messages(self) -> bool:
        """Read all messages of the agent. Return False if it is gone."""
        try:
            while message := os.read(self.channel, _MESSAGE_BYTES):
                verb, *workers = message.split()
                pairs = (worker.split(b":") for worker in workers)
                self.workers = {int(pid): int(started) for pid, started in pairs}
                if verb == b"pulse" or not self.last_heartbeat_s:
                    self.last_heartbeat_s = time.monotonic()
                    self.fenced = False
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    def check_heartbeat(self) -> None:
        """Kill the workers if the agent has been silent for too long."""
        now_s = time.monotonic()
        was_suspended = now_s - self.last_tick_s > _MAX_GAP_TICKS * self.tick_s
        if was_suspended and self.last_heartbeat_s:
            self.last_heartbeat_s = now_s
        self.last_tick_s = now_s

        silent_s = now_s - self.last_heartbeat_s
        if self.last_heartbeat_s and not self.fenced and silent_s > self.timeout_s:
            self.fenced = True
            self.kill_workers()
            try:  # noqa: SIM105 (importing contextlib would cost more than this whole file)
                os.write(self.channel, b"%.3f" % silent_s)
            except OSError:
                pass  # the agent is gone or does not read; the next turn notices it
            self.last_tick_s = time.monotonic()

    def kill_workers(self) -> None:
        tree = proctree.ProcessTree(self.workers, {self.token}, self.agent_started, agent_pid=self.agent_pid)
        tree.kill(time.monotonic() + KILL_TIMEOUT_S)


def main() -> None:
    channel = int(sys.argv[1])
    agent_pid = int(sys.argv[2])
    token = sys.argv[3]
    timeout_s = float(sys.argv[4])

    for signum in (*linux.JOB_SIGNALS, signal.SIGPIPE):
        signal.signal(signum, signal.SIG_IGN)

    os.set_blocking(channel, False)
    poller = select.poll()
    poller.register(channel, select.POLLIN)
    pidfd = proctree.open_pidfd(agent_pid)  # a fork of the agent may keep its end of the socket open
    if pidfd >= 0 and os.getppid() == agent_pid:
        poller.register(pidfd, select.POLLIN)

    guardian = GuardianProcess(channel, agent_pid, token, timeout_s)
    events: dict[int, int] = {}
    while True:
        ticks = _MAX_GAP_TICKS - 1 if events else 1  # as a rule the next pulse comes within that time
        events = dict(poller.poll(int(ticks * guardian.tick_s * 1000)))
        if not guardian.read_messages() or pidfd in events:
            guardian.kill_workers()
            return
        guardian.check_heartbeat()


if __name__ == "__main__":
    try:
        main()
    finally:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(2)  # the process must end even if nothing reads its traceback
