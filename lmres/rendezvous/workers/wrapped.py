"""Support for a training process that runs under a wrapper, such as a shell script, ``uv run`` or a Python launcher.

The worker that torch started is then the wrapper, and the *attached process* is one of its descendants. Not every
wrapper passes file descriptors on, so the agent opens a named socket for each worker, the ``AttachListener``. When a
Python process imports torch, it connects to that socket and requests the worker's report channel and progress page.

1. A worker has at most one attached process at a time. The worker itself can replace a descendant that has not trained.
2. A process that exits without training is considered a helper, and the next process may attach. This does not apply in
   quorum mode, where the first process has already joined the other replicas.
3. Once a process has trained, no other process may attach, because a worker has only one training state.
4. If the attached process fails, the worker fails, regardless of what the wrapper does next. Helpers are allowed to
   fail, however, so a failure before training counts only if the wrapper exits and no other process has tried to
   attach.
"""

import os
import signal
import socket
import stat
from pathlib import Path

import psutil

from lmres.link.environment import BOOTSTRAP_DIR, LINK_VARIABLE, PTH_VARIABLE
from lmres.link.files import EXIT_RECORD_BYTES, read_exit_record
from lmres.link.messages import Crashed
from lmres.rendezvous.workers.proctree import ProcessInfo, has_env_entry, still_alive, with_descendants
from lmres.system import linux
from lmres.system.credentials import redact

_SHELL_SIGNAL_OFFSET = 128
"""A shell reports a command that was killed by signal N with exit code 128 + N."""


class AttachListener:
    """The abstract Unix socket on which a worker's processes request to attach. It leaves no file behind."""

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
        self.env = {LINK_VARIABLE: self.name, PTH_VARIABLE: BOOTSTRAP_DIR}
        """The environment variables that a process needs in order to find lmres and this socket."""


class AttachedProcess:
    """A descendant of a worker that has attached to the agent.

    The process is not a child of the agent, so the agent cannot wait for its status. Instead, the process writes its
    exit code to ``exit_code_fd`` (see ``bootstrap.exit_capture``).
    """

    def __init__(self, process: ProcessInfo) -> None:
        self.pid = process.pid
        self._process = process
        self.has_trained = False
        self.may_be_helper = False
        """Whether another process tried to attach before this one trained, which suggests that this one is a helper."""
        self.exception: Crashed | None = None
        """The exception that terminated the process before training began, if any."""
        self.is_signal_unknown = False
        """Whether the process was killed by an unidentified signal, which ``status`` reports as SIGKILL."""
        self.exit_code_fd = linux.memfd_create("lmres-exit")
        os.ftruncate(self.exit_code_fd, EXIT_RECORD_BYTES)
        self._exit_code: int | None = None

    @property
    def has_exited(self) -> bool:
        return not still_alive(self._process)

    @property
    def exit_code(self) -> int | None:
        """The exit code that the process recorded, or None if it is still running or was killed by a signal."""
        if self._exit_code is None and self.exit_code_fd >= 0:
            self._exit_code = read_exit_record(self.exit_code_fd)
        return self._exit_code

    def status(self, wrapper_status: int | None) -> int:
        """Return the status of the exited process, in the format of ``Popen.returncode``.

        Args:
            wrapper_status: The wrapper's exit status, or None if it is still running. If the process recorded no exit
                code, the signal that killed it is inferred from this status.
        """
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
    return redact(" ".join(command_line.split()))[:200]


def why_not_attachable(members: list[ProcessInfo], listener: AttachListener) -> str:
    """Explain why one of a worker's processes cannot attach, judging by their command lines and environments.

    Returns "" if no cause is found.
    """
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


def find_other_torch_program(pid: int, members: list[ProcessInfo]) -> str:
    """Return the command line of a descendant of ``pid`` that runs another program and has imported torch, or ""."""
    own_command = short_command_line(pid)
    for process in members:
        command = short_command_line(process.pid)
        if command == own_command or "from multiprocessing." in command or "/torch/" in command:
            continue
        try:
            if b"libtorch_python" in Path(f"/proc/{process.pid}/maps").read_bytes():
                return command
        except OSError:  # the process has exited
            continue
    return ""


def _isolation_option(arguments: list[str]) -> str:
    """Return "I", "E" or "S" if Python's arguments include that option, which keeps lmres from loading, or else ""."""
    words = iter(arguments)
    for word in words:
        if not word.startswith("-") or word.startswith("--"):
            break
        for chars_read, letter in enumerate(word[1:], 2):
            if letter in "IES":
                return letter
            if letter in "cm":
                return ""
            if letter in "WX":  # the option's value is the rest of this argument, or the next argument
                if chars_read == len(word):
                    next(words, None)
                break
    return ""


def _read_cmdline(pid: int) -> list[str]:
    try:
        return [os.fsencode(word).decode(errors="replace") for word in psutil.Process(pid).cmdline()]
    except psutil.Error:
        return []


def output_readers(pid: int, members: list[ProcessInfo]) -> set[int]:
    """Find the processes, such as ``tee``, that read a process's stdout or stderr through a chain of pipes.

    Args:
        pid: The process whose output is followed. Its own descendants are not included in the result.
        members: The processes to search.
    """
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
    """Return ``(descriptor, pipe name, is_read_end)`` for each pipe that a process has open."""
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
        except OSError:  # the descriptor was closed after the listing
            continue
    return pipes
