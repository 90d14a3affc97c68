"""The process of a fork server, seen from the agent: how it is started, its messages, its end.

The other side is ``bootstrap.fork_server``. A message is a frame with one JSON object, in both directions.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import select
import signal
import socket
import struct
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from lmres.errors import RecordError
from lmres.link.environment import FD_VARIABLE, MARK_VARIABLE
from lmres.link.modules import MAX_MESSAGE_BYTES
from lmres.rendezvous.workers.process import ForkedChild, start_tied
from lmres.rendezvous.workers.proctree import read_process
from lmres.rendezvous.workers.warm_fit import Imports, Launch, UnfitImport
from lmres.system.framing import FrameReader, frame
from lmres.system.oom_score import FORK_SERVER, set_score, take_back

_ANSWER_S = 5.0
_PR_SET_CHILD_SUBREAPER = 36


@dataclass(eq=False, slots=True, kw_only=True)
class ForkProcess:
    """The process, which was started for ``launch``. ``names`` are the modules it was asked to import; ``imports`` is
    None until it has imported them."""

    child: subprocess.Popen[bytes]
    channel: socket.socket
    launch: Launch
    names: list[str] = field(default_factory=list)
    imports: Imports | None = None

    @property
    def is_gone(self) -> bool:
        """Whether the connection is closed. An idle process sends nothing, so nothing else makes it readable."""
        poller = select.poll()
        poller.register(self.channel, select.POLLIN)
        return bool(poller.poll(0))

    def abandon(self) -> None:
        """Close the connection. This ends a call that waits for an answer."""
        with contextlib.suppress(OSError):
            self.channel.shutdown(socket.SHUT_RDWR)

    def import_modules(self, names: Sequence[str]) -> Imports | UnfitImport:
        """Return the answer, which may take minutes. Raises OSError if the process has ended or was abandoned."""
        self.names += names
        self._send({"modules": names})
        frames = FrameReader(MAX_MESSAGE_BYTES)
        while True:
            try:
                fields = json.loads(frames.read(self.channel.recv))
                answer: Imports | UnfitImport = msgspec.convert(fields, Imports | UnfitImport)
                return answer
            except TimeoutError:
                continue
            except RecordError as error:
                raise ConnectionError(str(error)) from error

    def fork(self, env: Mapping[str, str], descriptors: Sequence[int]) -> ForkedChild:
        """Fork a worker, which becomes a child of this process. Raises OSError; then there is no worker.

        ``descriptors``: see ``bootstrap.fork_server``.
        """
        ours, theirs = socket.socketpair()
        ours.settimeout(_ANSWER_S)
        with ours, adopting():
            try:
                with theirs:
                    self._send({"env": env, "agent": os.getpid()}, (*descriptors, theirs.fileno()))
                answer = ours.recv(4)
            except TimeoutError:
                self.abandon()
                raise
            if len(answer) < 4:
                raise OSError("it closed the connection")
            child = ForkedChild(struct.unpack("!I", answer)[0])
            try:
                take_back(child.pid)
                ours.sendall(b"+")
            except OSError:
                os.kill(child.pid, signal.SIGKILL)
                child.wait()
                raise
        return child

    def _send(self, message: Mapping[str, object], descriptors: Sequence[int] = ()) -> None:
        data = frame(json.dumps(message).encode("ascii"))
        sent = socket.send_fds(self.channel, [data], list(descriptors), socket.MSG_NOSIGNAL)
        self.channel.sendall(data[sent:], socket.MSG_NOSIGNAL)

    def why_not_waiting(self) -> str | None:
        """Return why the process cannot take a launch now, for example because it was stopped. None: it can."""
        process = read_process(self.child.pid)
        if process is not None and process.state in "SR":  # R: it has just become ready and is about to wait
            return None
        return f"the fork server is not waiting (state {process.state if process is not None else 'gone'})"

    def kill(self) -> None:
        self.channel.close()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)  # not reaped yet, so no other group can have this number
        self.child.wait()


def start_server(launch: Launch, *, token_length: int) -> ForkProcess:
    """Start the command of ``launch`` as a fork server. Raises OSError.

    The token of the workers is not known yet, so ``token_length`` dashes take its place in the environment.
    """
    ours, theirs = socket.socketpair()
    try:
        ours.settimeout(_ANSWER_S)
        env = {**launch.env, FD_VARIABLE: str(theirs.fileno()), MARK_VARIABLE: "-" * token_length}
        child = start_tied(launch.args, env, stdout=None, stderr=None, pass_fds=(theirs.fileno(),))
    except OSError:
        ours.close()
        raise
    finally:
        theirs.close()
    set_score(child.pid, FORK_SERVER)
    return ForkProcess(child=child, channel=ours, launch=launch)


@contextlib.contextmanager
def adopting() -> Iterator[None]:
    """Let this process become the parent of processes below it that lose theirs."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
