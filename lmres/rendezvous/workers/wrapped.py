"""A training that runs below a wrapper: a shell script, ``uv run``, a launcher in Python.

The worker that torch has started is then the wrapper, and the *attached process* is one of its descendants. Descriptors
do not pass through every wrapper, so a worker has a socket with a name, its ``Entrance``. A Python process asks there
when it imports torch, and gets the worker's report channel and progress page. Rules:

1. A worker has one attached process at a time. The worker itself takes the place of one that has not trained.
2. A process that ends without having trained was a helper, and the next one takes its place. Not so in quorum mode,
   where it has joined the other replicas already.
3. After a process that has trained, no other is attached: a worker has only one state.
4. The failure of the attached process is that of the worker, whatever the wrapper does next. But a helper may fail. So
   an exit code or a signal before the training counts only if the wrapper ends and no other process has asked.
"""

import os
import signal
import socket
import stat
from pathlib import Path

from lmres.link.environment import LINK_VARIABLE, ONPATH, PTH_VARIABLE
from lmres.link.files import EXIT_NOTE_BYTES, read_exit_note
from lmres.link.messages import Crashed
from lmres.rendezvous.workers.proctree import Process, carries, still_alive, with_descendants
from lmres.system import linux

_SIGNALLED = 128
"""A shell's exit code for a command that a signal has killed is this plus the signal's number."""


class Entrance:
    """The socket at which the processes below one worker ask to be attached. It has no file, so nothing is left."""

    def __init__(self) -> None:
        self.name = f"lmres-{os.getpid()}-{os.urandom(12).hex()}"
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            self.socket.bind("\0" + self.name)
            self.socket.listen()
        except OSError:
            self.socket.close()
            raise
        self.socket.setblocking(False)
        self.env = {LINK_VARIABLE: self.name, PTH_VARIABLE: ONPATH}  # by which a process finds lmres and this socket


class AttachedProcess:
    """An attached process that is no child of the agent. It notes its own exit code (``bootstrap.last_words``)."""

    def __init__(self, process: Process) -> None:
        self.pid = process.pid
        self._process = process
        self.has_trained = False
        self.is_in_doubt = False
        """Whether another process has asked before this one trained. Then this one may be a helper."""
        self.exception: Crashed | None = None
        """The exception that ended it before the training had begun."""
        self.is_signal_hidden = False
        """Whether a signal has killed it, but it is unknown which. Its status is then that of SIGKILL."""
        self.note = linux.memfd_create("lmres-exit")
        os.ftruncate(self.note, EXIT_NOTE_BYTES)
        self._code: int | None = None

    @property
    def has_ended(self) -> bool:
        return not still_alive(self._process)

    @property
    def exit_code(self) -> int | None:
        """The code that it has noted. None if it runs, or if a signal has killed it."""
        if self._code is None and self.note >= 0:
            self._code = read_exit_note(self.note)
        return self._code

    def status(self, wrappers: int | None) -> int:
        """Return the exit status after its end. ``wrappers``: that of the wrapper, which may name the signal."""
        if self.exit_code is not None:
            return self.exit_code

        if wrappers is None:
            signum = 0
        elif wrappers >= 0:
            signum = wrappers - _SIGNALLED
        else:
            signum = -wrappers

        self.is_signal_hidden = not 0 < signum < signal.NSIG
        if self.is_signal_hidden:
            return -signal.SIGKILL
        return -signum

    def close(self) -> None:
        self._code = self.exit_code
        fd = self.note
        self.note = -1
        if fd >= 0:
            os.close(fd)


def command_of(pid: int) -> str:
    """Return the beginning of a process's command line, for messages."""
    command_line = " ".join(_arguments(pid))
    return " ".join(command_line.split())[:200]


def why_not_attachable(members: list[Process], entrance: Entrance) -> str:
    """Return why one of these processes cannot attach; empty if no cause is visible from outside."""
    for process in members:
        program, *arguments = _arguments(process.pid) or [""]
        name = Path(program).name
        command = command_of(process.pid)
        if name in ("docker", "podman", "nerdctl"):
            return f"`{command}` runs a container, where the agent cannot be reached. Start torchrun in the container"
        if not name.startswith("python"):
            continue
        if option := _ignoring_option(arguments):
            return f"`{command}` ignores lmres because of the option -{option}. Start Python without it"
        if not carries(process.pid, f"{LINK_VARIABLE}={entrance.name}".encode()):
            return f"`{command}` was started without {LINK_VARIABLE}. Let the wrapper pass on all LMRES_ variables"
    return ""


def _ignoring_option(arguments: list[str]) -> str:
    """Return the option of the interpreter with which it does not load lmres, or an empty string."""
    words = iter(arguments)
    for word in words:
        if not word.startswith("-") or word.startswith("--"):
            break
        for chars_read, letter in enumerate(word[1:], 2):
            if letter in "IES":
                return letter
            if letter in "cm":
                return ""
            if letter in "WX":  # the rest of the word, or the next one, is its value
                if chars_read == len(word):
                    next(words, None)
                break
    return ""


def _arguments(pid: int) -> list[str]:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").split("\0")[:-1]
    except OSError:
        return []


def output_readers(pid: int, members: list[Process]) -> set[int]:
    """Return the members through which the output of a process flows, such as ``tee``, without its descendants."""
    readers: set[int] = set()
    writers = [pid]
    subtree = with_descendants({pid}, {process.pid: process for process in members})
    while writers:
        writer = writers.pop()
        output_pipes = {name for fd, name, _ in _pipes(writer) if fd in ("1", "2")}
        if not output_pipes:
            continue

        for process in members:
            if process.pid in subtree or process.pid in readers:
                continue
            if any(is_read_end and name in output_pipes for _, name, is_read_end in _pipes(process.pid)):
                readers.add(process.pid)
                writers.append(process.pid)
    return readers


def _pipes(pid: int) -> list[tuple[str, str, bool]]:
    """Return the descriptor's number and the name of each open pipe, and whether the process reads from it."""
    try:
        links = list(Path(f"/proc/{pid}/fd").iterdir())
    except OSError:
        return []

    pipes = []
    for link in links:
        try:
            name = str(link.readlink())
            if name.startswith("pipe:"):
                is_read_end = bool(link.lstat().st_mode & stat.S_IRUSR)
                pipes.append((link.name, name, is_read_end))
        except OSError:  # it was closed meanwhile
            continue
    return pipes
