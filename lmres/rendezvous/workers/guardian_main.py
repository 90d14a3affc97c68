"""The guardian's process: it kills the workers when the agent cannot.

It holds one end of a socket pair; only the agent has the other end. The agent sends the messages ``token T``,
``timeout SECONDS``, ``worker PID STARTED``, ``gone PID``, ``pulse`` and ``bye``.

1. If the agent dies (its end closes, or its pidfd reports the exit), the guardian kills all workers with their
   descendants, and ends.
2. If the agent sends no pulse within the timeout (it is stopped or stuck), the guardian kills the workers and
   continues to listen. By then the cluster has given their place to others. The message ``fenced SECONDS`` waits in
   the socket until the agent runs again.
3. Silence counts only while the guardian itself runs. If the guardian was stopped, or the machine slept or was
   overloaded, the measurement starts again. So it may kill the workers late, but never wrongly.
4. On ``bye``, the guardian ends and kills nothing.

It is started by path with ``python -I -S`` and imports only ``proctree`` and what that needs, without any other
package. So it needs only about 10 MB. It ignores the terminal's and the job's signals to stop.
"""

from __future__ import annotations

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
_MESSAGE_BYTES = 4096
_TURNS_IN_TIMEOUT = 20
_LONGEST_TURN_S = 0.5
_GAP_TURNS = 4


class GuardianProcess:
    """The state and the rules of the guardian."""

    def __init__(self, channel: int, agent: int) -> None:
        process = proctree.read_process(agent)
        self.channel = channel
        self.agent = agent
        self.since = process.started if process is not None else 0
        self.family = proctree.Family(set(), self.since)
        self.workers: dict[int, int] = {}
        self.timeout_s = 0.0
        self.pulse_at = 0.0  # 0: no pulse and no worker yet, so silence does not count
        self.turn_at = time.monotonic()
        self.fenced = False

    def turn_s(self) -> float:
        return min(_LONGEST_TURN_S, self.timeout_s / _TURNS_IN_TIMEOUT) if self.timeout_s else _LONGEST_TURN_S

    def listen(self) -> bool:
        """Read and handle all messages of the agent. Return False if it said bye, or if it is gone; in that case the
        workers are killed first."""
        while True:
            try:
                message = os.read(self.channel, _MESSAGE_BYTES)
            except BlockingIOError:
                return True
            except OSError:
                message = b""
            if not message:
                self.kill()
                return False
            if message == b"bye":
                return False
            try:
                self.handle(*message.decode("ascii").split())
            except (ValueError, TypeError):
                self.send("ignored a message")

    def handle(self, verb: str, value: str = "", started: str = "0") -> None:
        if verb == "pulse":
            self.pulse_at = time.monotonic()
            self.fenced = False
        elif verb == "worker":
            self.workers[int(value)] = int(started)
            self.family.add_root(int(value), int(started))
            self.pulse_at = self.pulse_at or time.monotonic()
        elif verb == "gone":
            self.workers.pop(int(value), None)
            self.family.remove_root(int(value))
        elif verb == "timeout":
            self.timeout_s = float(value)
        elif verb == "token":
            self.family = proctree.Family({value}, self.since)
            self.family.exclude(self.agent)
            for pid, begun in self.workers.items():
                self.family.add_root(pid, begun)

    def check_silence(self) -> None:
        """Kill the workers if the agent has been silent for too long."""
        now = time.monotonic()
        if now - self.turn_at > _GAP_TURNS * self.turn_s() and self.pulse_at:
            self.pulse_at = now
        self.turn_at = now
        silent_s = now - self.pulse_at
        if self.pulse_at and self.timeout_s and not self.fenced and silent_s > self.timeout_s:
            self.fenced = True
            self.kill()
            self.send(f"fenced {silent_s:.3f}")
            self.turn_at = time.monotonic()

    def kill(self) -> None:
        self.family.kill(time.monotonic() + KILL_S)

    def send(self, line: str) -> None:
        try:  # noqa: SIM105 (importing contextlib would cost more than this whole file)
            os.write(self.channel, line.encode("ascii"))
        except OSError:
            pass  # the agent is gone or does not read; the next turn notices it


def watch_agent(poller: select.poll, agent: int) -> None:
    """Watch the agent's pidfd too, because a fork of the agent may keep its end of the socket open."""
    try:
        descriptor = linux.pidfd_open(agent)
    except OSError:
        return
    if os.getppid() == agent:
        poller.register(descriptor, select.POLLIN)
    else:
        os.close(descriptor)


def main() -> None:
    channel, agent = int(sys.argv[1]), int(sys.argv[2])
    for signum in (*linux.JOB_SIGNALS, signal.SIGPIPE):
        signal.signal(signum, signal.SIG_IGN)
    os.set_blocking(channel, False)
    poller = select.poll()
    poller.register(channel, select.POLLIN)
    watch_agent(poller, agent)
    guard = GuardianProcess(channel, agent)
    while True:
        events = [number for number, _event in poller.poll(int(guard.turn_s() * 1000))]
        if not guard.listen():
            return
        if any(number != channel for number in events):
            guard.kill()
            return
        guard.check_silence()


if __name__ == "__main__":
    try:
        main()
    finally:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(2)  # the process must end even if nothing reads its traceback
