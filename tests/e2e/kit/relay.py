"""A ``torchrun`` command whose agent is forked (``forked``), so that a shell script starts it without importing torch.

    bash ── this file ──── request ────> a thread of pytest ──> the helper ──fork──> torchrun

The command waits for the agent and returns its exit code. If the command is killed, the agent is killed too. The agent
is no child of the command and has no standard input, so tests of wrappers and signals must use the real torchrun.
"""

import contextlib
import json
import os
import select
import signal
import socket
import sys
import threading

_MAX_BYTES = 1 << 20
_POLL_S = 0.02


class Relay:
    """Starts an agent for each call of ``command``, until ``close``. ``start``: ``forked.start_python``."""

    def __init__(self, start):
        self._start = start
        self._lock = threading.Lock()  # the helper serves one request at a time
        self._is_closed = False
        name = f"lmres-tests-relay-{os.urandom(8).hex()}"
        self.command = f"-I -S {__file__} {name}"
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(f"\0{name}")
        self._listener.listen()
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def close(self):
        self._is_closed = True
        for thread in self._threads:
            thread.join(60)
            assert not thread.is_alive(), "waited 60 s for a forked agent to be killed"
        self._listener.close()

    def _accept(self):
        while not self._is_closed:
            if select.select([self._listener], [], [], _POLL_S)[0]:
                thread = threading.Thread(target=self._run, args=(self._listener.accept()[0],))
                thread.start()
                self._threads.append(thread)

    def _run(self, connection):
        with connection:
            request, outputs, *_ = socket.recv_fds(connection, _MAX_BYTES, 2)
            arguments, env, folder = json.loads(request)
            with self._lock:
                agent = self._start(["-m", "torch.distributed.run", *arguments], env, *outputs, folder=folder)
            for output in outputs:
                os.close(output)
            while (code := agent.poll()) is None:
                if select.select([connection], [], [], _POLL_S)[0] or self._is_closed:
                    agent.kill()
            with contextlib.suppress(BrokenPipeError):
                connection.send(bytes([code if code >= 0 else 128 - code]))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # lmres run sends it to the agent too
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as relay:
        relay.connect(f"\0{sys.argv[1]}")
        launch = [sys.argv[2:], dict(os.environ), os.getcwd()]  # noqa: PTH109
        socket.send_fds(relay, [json.dumps(launch).encode()], [1, 2])
        sys.exit(relay.recv(1)[0])
