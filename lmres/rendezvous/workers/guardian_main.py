"""The guardian process, which kills a node's workers when their agent is no longer able to.

The guardian and the agent are connected by a private socket pair. Each message from the agent starts with ``workers``
or with ``pulse=SECONDS`` (a heartbeat, and the timeout for the next one), followed by ``PID:STARTED`` for each
worker.

1. If the agent dies (its socket closes, or its pidfd reports the exit), the guardian kills all workers and their
   descendants, removes the job's copies of its files, and exits.
2. If a stopped or stuck agent sends no heartbeat within the timeout, the guardian kills the workers, whose slot has
   been reassigned by then. It keeps listening, and leaves the duration of the silence in the socket for the agent to
   read once it runs again.
3. The timeout restarts if the guardian itself was stopped, or the machine was asleep or overloaded. The guardian may
   therefore kill the workers late, but never by mistake.
4. An agent that shuts down cleanly kills its guardian.

This file is run by path with ``python -I -S``, and imports only ``proctree`` and its dependencies, so the process needs
only about 10 MB. It ignores termination signals from the terminal and the scheduler.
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
    """Tracks the agent's heartbeats and workers from inside the guardian process.

    Args:
        channel: The file descriptor of the non-blocking socket to the agent.
        agent_pid: The pid of the agent.
        token: The value of ``LMRES_WORKER_TOKEN`` that identifies the workers and their descendants.
        timeout_s: The time without a heartbeat after which the workers are killed.
    """

    def __init__(self, channel: int, agent_pid: int, token: str, timeout_s: float) -> None:
        process = proctree.read_process(agent_pid)
        self.channel = channel
        self.agent_pid = agent_pid
        self.token = token
        self.timeout_s = timeout_s
        self.agent_started = process.started if process is not None else 0
        self.workers: dict[int, int] = {}
        self.tick_s = min(_MAX_TICK_S, timeout_s / _TICKS_PER_TIMEOUT)
        self.last_heartbeat_s = 0.0  # 0 until the first message, which starts the timeout
        self.last_tick_s = time.monotonic()
        self.fenced = False

    def read_messages(self) -> bool:
        """Process all pending messages from the agent. Return False if the connection is closed or broken."""
        try:
            while message := os.read(self.channel, _MESSAGE_BYTES):
                verb, *workers = message.split()
                pairs = (worker.split(b":") for worker in workers)
                self.workers = {int(pid): int(started) for pid, started in pairs}
                verb, _, seconds = verb.partition(b"=")
                if verb == b"pulse" or not self.last_heartbeat_s:
                    self.timeout_s = float(seconds or self.timeout_s)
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
                pass  # the agent is gone or is not reading; the next tick handles that
            self.last_tick_s = time.monotonic()

    def kill_workers(self) -> None:
        tree = proctree.ProcessTree(self.workers, {self.token}, self.agent_started, agent_pid=self.agent_pid)
        tree.kill(time.monotonic() + KILL_TIMEOUT_S)


def _remove_dirs(directories: list[str]) -> None:
    import shutil  # imported only now, to keep the waiting process small

    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)


def main() -> None:
    """Watch the agent until it dies, and then kill its workers. The arguments come from ``Guardian.start``."""
    channel = int(sys.argv[1])
    agent_pid = int(sys.argv[2])
    token = sys.argv[3]
    timeout_s = float(sys.argv[4])
    private_dirs = sys.argv[5:]

    for signum in (*linux.JOB_SIGNALS, signal.SIGPIPE):
        signal.signal(signum, signal.SIG_IGN)

    os.set_blocking(channel, False)
    poller = select.poll()
    poller.register(channel, select.POLLIN)
    pidfd = proctree.open_pidfd(agent_pid)  # needed because a fork of the agent may keep the socket open
    if pidfd >= 0 and os.getppid() == agent_pid:
        poller.register(pidfd, select.POLLIN)

    guardian = GuardianProcess(channel, agent_pid, token, timeout_s)
    events: dict[int, int] = {}
    while True:
        ticks = _MAX_GAP_TICKS - 1 if events else 1  # the next heartbeat usually arrives within the longer wait
        events = dict(poller.poll(int(ticks * guardian.tick_s * 1000)))
        if not guardian.read_messages() or pidfd in events:
            guardian.kill_workers()
            _remove_dirs(private_dirs)
            return
        guardian.check_heartbeat()


if __name__ == "__main__":
    try:
        main()
    finally:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(2)  # the process must exit even if writing its traceback blocks
