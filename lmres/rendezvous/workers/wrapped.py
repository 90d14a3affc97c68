"""A training that runs below a wrapper: a shell script, ``uv run``, a launcher in Python.

The worker that torch has started is then the wrapper, and the *attached process* is one of its descendants. Descriptors
do not pass through every wrapper, so a worker has a socket with a name, its ``AttachListener``. A Python process asks there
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

from lmres.link.environment import BOOTSTRAP_DIR, LINK_VARIABLE, PTH_VARIABLE
from lmres.link.files import EXIT_RECORD_BYTES, read_exit_record
from lmres.link.messages import Crashed
from lmres.rendezvous.workers.proctree import ProcessInfo, has_env_entry, still_alive, with_descendants
from lmres.system import linux

_SHELL_SIGNAL_OFFSET = 128
"""A shell's exit code for a command that a signal has killed is this plus the signal's number."""


class AttachListener:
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
        self.env = {
            LINK_VARIABLE: self.name,
            PTH_VARIABLE: BOOTSTRAP_DIR,
        }  # by which a process finds lmres and this socket


class AttachedProcess:
    """An attached process that is no child of the agent. It notes its own exit code (``bootstrap.exit_capture``)."""

    def __init__(self, process: ProcessInfo) -> None:
        self.pid = process.pid
        self._process = process
        self.has_trained = False
        self.may_be_helper = False
        """Whether another process has asked before this one trained. Then this one may be a helper."""
        self.exception: Crashed | None = None
        """The exception that ended it before the training had begun."""
        self.is_signal_unknown = False
        """Whether a signal has killed it, but it is unknown which. Its status is then that of SIGKILL."""
        self.exit_code_fd = linux.memfd_create("lmres-exit")
        os.ftruncate(self.exit_code_fd, EXIT_RECORD_BYTES)
        self._exit_code: int | None = None

    @property
    def has_exited(self) -> bool:
        return not still_alive(self._process)

    @property
    def exit_code(self) -> int | None:
        """The code that it has noted. None if it runs, or if a signal has killed it."""
        if self._exit_code is None and self.exit_code_fd >= 0:
            self._exit_code = read_exit_record(self.exit_code_fd)
        return self._exit_code

    def status(self, wrapper_status: int | None) -> int:
        """Return the exit status after its end. ``wrappers``: that of the wrapper, which may name the signal."""
        if self.exit_code is not None:
            return self.exit_code

        if wrapper_status is None:
            signum = 0
        elif wrapper_status >= 0:
            signum = wrapper_status - _SHELL_SIGNAL_OFFSET
        else:
            signum = -wrapper_status

        self.is_signal_unknown = not 0 < signum < signal.NSIG
        if self.is_signal_unknown:
            return -signal.SIGKILL
        return -signum

    def close(self) -> None:
        self._exit_code = self.exit_code
        fd = self.exit_code_fd
        self.exit_code_fd = -1
        if fd >= 0:
            os.close(fd)


def short_command_line(pid: int) -> str:
    """Return the beginning of a process's command line, for messages."""
    command_line = " ".join(_read_cmdline(pid))
    return " ".join(command_line.split())[:200]


def why_not_attachable(members: list[ProcessInfo], listener: AttachListener) -> str:
    """Return why one of these processes cannot attach; empty if no cause is visible from outside."""
    for process in members:
        program, *arguments = _read_cmdline(process.pid) or [""]
        name = Path(program).name
        command = short_command_line(process.pid)
        if name in ("docker", "podman", "nerdctl"):
            return f"`{command}` runs a container, where the agent cannot be reached. Start torchrun in the container"
        if not name.startswith("python"):
            continue
        if option := _isolation_option(arguments):
            return f"`{command}` ignores lmres because of the option -{option}. Start Python without it"
        if not has_env_entry(process.pid, f"{LINK_VARIABLE}={listener.name}".encode()):
            return f"`{command}` was started without {LINK_VARIABLE}. Let the wrapper pass on all LMRES_ variables"
    return ""


def _isolation_option(arguments: list[str]) -> str:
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


def _read_cmdline(pid: int) -> list[str]:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").split("\0")[:-1]
    except OSError:
        return []


def output_readers(pid: int, members: list[ProcessInfo]) -> set[int]:
    """Return the members through which the output of a process flows, such as ``tee``, without its descendants."""
    readers: set[int] = set()
    writers = [pid]
    subtree = with_descendants({pid}, {process.pid: process for process in members})
    while writers:
        writer = writers.pop()
        output_pipes = {name for fd, name, _ in _open_pipes(writer) if fd in ("1", "2")}
        if not output_pipes:
            continue

        for process in members:
            if process.pid in subtree or process.pid in readers:
                continue
            if any(is_read_end and name in output_pipes for _, name, is_read_end in _open_pipes(process.pid)):
                readers.add(process.pid)
                writers.append(process.pid)
    return readers


def _open_pipes(pid: int) -> list[tuple[str, str, bool]]:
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
