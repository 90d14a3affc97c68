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

KILL_S = 10.0
_MESSAGE_BYTES = 65536
_TURNS_IN_TIMEOUT = 20
_LONGEST_TURN_S = 0.5
_GAP_TURNS = 4


class GuardianProcess:
    """The state and the rules of the guardian."""

    def __init__(self, channel: int, agent: int, token: str, timeout_s: float) -> None:
        process = proctree.read_process(agent)
        self.channel = channel
        self.agent = agent
        self.token = token
        self.timeout_s = timeout_s
        self.since = process.started if process is not None else 0
        self.workers: dict[int, int] = {}
        self.turn_s = min(_LONGEST_TURN_S, timeout_s / _TURNS_IN_TIMEOUT)
        self.pulse_at = 0.0  # 0: no message yet, so silence does not count
        self.turn_at = time.monotonic()
        self.fenced = False

    def listen(self) -> bool:
        """Read all messages of the agent. Return False if it is gone."""
        try:
            while message := os.read(self.channel, _MESSAGE_BYTES):
                verb, *workers = message.split()
                pairs = (worker.split(b":") for worker in workers)
                self.workers = {int(pid): int(started) for pid, started in pairs}
                if verb == b"pulse" or not self.pulse_at:
                    self.pulse_at = time.monotonic()
                    self.fenced = False
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    def check_silence(self) -> None:
        """Kill the workers if the agent has been silent for too long."""
        now_s = time.monotonic()
        was_suspended = now_s - self.turn_at > _GAP_TURNS * self.turn_s
        if was_suspended and self.pulse_at:
            self.pulse_at = now_s
        self.turn_at = now_s

        silent_s = now_s - self.pulse_at
        if self.pulse_at and not self.fenced and silent_s > self.timeout_s:
            self.fenced = True
            self.kill()
            try:  # noqa: SIM105 (importing contextlib would cost more than this whole file)
                os.write(self.channel, b"%.3f" % silent_s)
            except OSError:
                pass  # the agent is gone or does not read; the next turn notices it
            self.turn_at = time.monotonic()

    def kill(self) -> None:
        tree = proctree.Family(self.workers, {self.token}, self.since, agent=self.agent)
        tree.kill(time.monotonic() + KILL_S)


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
        ticks = _GAP_TURNS - 1 if events else 1  # as a rule the next pulse comes within that time
        events = dict(poller.poll(int(ticks * guardian.turn_s * 1000)))
        if not guardian.listen() or pidfd in events:
            guardian.kill()
            return
        guardian.check_silence()


if __name__ == "__main__":
    try:
        main()
    finally:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(2)  # the process must end even if nothing reads its traceback
