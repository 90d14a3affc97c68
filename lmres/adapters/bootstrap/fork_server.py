"""The fork server: a process that imports a program's dependencies once and forks workers from that state.

The agent starts the server with the workers' command line (same interpreter, options, script and arguments). The server
runs while the interpreter imports ``site``, before the program is read, and imports only the standard library and
installed packages. Each forked child takes over a worker's environment, streams and file descriptors, attaches like a
cold worker, and returns to the interpreter's startup. The interpreter then handles ``__main__``, ``sys.path[0]`` and
``-m`` itself, so tracebacks and exit codes are unchanged.

If an import has a side effect that a cold worker would not have (``preimport``), the server reports it to the agent,
which replaces the server.

The output of the imports is buffered and printed when a worker starts. If a child fails to initialize, or if the
program sets environment variables to other values than the imports saw, the child re-executes the command. The result
is a slightly delayed cold start with the same pid.

The server and the agent exchange JSON messages with a 4-byte length prefix over a stream socket. The agent sends module
names as it learns them, and the server replies after importing each batch. It reports at once if an import reads a
variable whose value is unknown or starts a thread, and tells on request which modules depend on others.
A message with an environment and five file descriptors requests a worker.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import ctypes
import gc
import io
import json
import os
import signal
import socket
import struct
import sys
import time

from lmres.adapters.bootstrap.preimport import RANK_READERS, CannotStartWarm, Preimporter
from lmres.adapters.code import files
from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime import agent_link
from lmres.link.environment import (
    FORK_SERVER_FD_VARIABLE,
    TOKEN_PLACEHOLDER_VARIABLE,
    TOKEN_VARIABLE,
    WORKER_FDS_VARIABLE,
)
from lmres.link.modules import ALL_VARIABLES, ENV_ENTRY_PREFIX, MAX_MESSAGE_BYTES, InstallLocations, pack
from lmres.system import linux
from lmres.system.log_output import write_log_line

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any, NoReturn

FRAME_HEADER = struct.Struct("!I")
"""The length prefix of a message.

``lmres.system.framing`` is not imported, because a warm worker must have the same modules loaded as a cold worker.
"""
REPARENT_TIMEOUT_S = 10.0
"""How long a forked worker waits to be reparented to the agent. This normally takes less than a millisecond."""
MAX_OUTPUT_BYTES = 64 * 1024
_FDS_PER_WORKER = 5
"""A request for a worker carries these descriptors: agent channel, progress page, stdout, stderr, handshake."""
_STAT_ENV_START = 47
_STAT_ENV_END = 48
"""Indices of ``env_start`` and ``env_end`` among the fields that follow the command name in ``/proc/PID/stat``."""


def serve() -> Callable[[], None]:
    """Serve the agent's requests to import modules and fork workers.

    This function returns only in a forked worker, which then has the environment of a cold worker.

    Returns:
        A function that installs the check of the program's environment variables. The worker must call it after
        attaching, just before the program starts.
    """
    signal_mask = signal.pthread_sigmask(signal.SIG_BLOCK, linux.JOB_SIGNALS)  # forks do not inherit pending signals
    channel = socket.socket(fileno=int(os.environ.pop(FORK_SERVER_FD_VARIABLE)))
    channel.set_inheritable(False)
    token_placeholder = os.environ.pop(TOKEN_PLACEHOLDER_VARIABLE)
    message, descriptors = _receive(channel)
    output = ImportOutputBuffer()
    sys.modules.pop(linux.__name__)  # a cold worker has not imported this module yet
    del vars(sys.modules["lmres.system"])["linux"]

    def report_obstacle(reason: str) -> None:
        _send(channel, {"kind": "obstacle", "reason": reason})

    def report_unknown_value(variable: str) -> None:
        if variable in message.get("unknown", ()):
            subject = "the whole environment" if variable == ALL_VARIABLES else variable
            report_obstacle(f"an installed module reads {subject} at its import")

    try:
        # Python 3.15 counts as initialized only after ``site``. Until then, torch does not count its references to
        # Python objects, so tensors would be freed while in use.
        if not ctypes.pythonapi.Py_IsInitialized():
            raise CannotStartWarm("torch cannot be used during the startup of this Python version")
        preimporter = Preimporter(InstallLocations(), report_unknown_value, report_obstacle)
        env_block = _EnvironmentBlock(token_placeholder)
        while True:
            if "modules" in message:
                files.watch_files()  # a module may store ``open``, and read the worker's configuration with it
                gc.disable()  # imports leave almost no garbage, and searching for it takes a fifth of their time
                preimporter.import_modules(message["modules"])
                patches.remove(table.PINNED_FILES)
                output.check_size()
                gc.freeze()  # otherwise garbage collection in a worker would touch all copy-on-write pages
                gc.enable()
                _send(channel, {"kind": "ready", "pid": os.getpid(), **preimporter.summary()})
            elif "dependents" in message:
                _send(channel, {"kind": "dependents", "modules": preimporter.graph.dependents(message["dependents"])})
            elif _fork_worker(channel, message["agent"], descriptors):
                break
            message, descriptors = _receive(channel)
    except CannotStartWarm as error:
        _send(channel, {"kind": "unfit", "name": error.name, "reason": error.reason})
        os._exit(0)

    signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)
    channel_fd, page_fd, stdout_fd, stderr_fd, _ = descriptors
    _become_worker(message["env"], [channel_fd, page_fd, stdout_fd, stderr_fd], preimporter, output, env_block)
    atexit.register(_unfreeze_gc, os.getpid())
    if not preimporter.expected_variables():
        return lambda: None
    fds = (channel_fd, os.dup(page_fd))  # attaching closes ``page_fd``, but a cold start would need it
    return lambda: _install_env_check(preimporter, message["env"], fds)


def _install_env_check(preimporter: Preimporter, env: dict[str, str], fds: tuple[int, int]) -> None:
    """Patch ``__import__`` to fall back to a cold start if a preimported module saw a different environment.

    Args:
        preimporter: Knows which variables were preset before each import.
        env: The worker's initial environment, for the cold start.
        fds: The descriptors of the agent channel and the progress page, for the cold start.
    """
    from lmres.adapters.interpose import patches, table

    pending = preimporter.expected_variables()
    original_import = builtins.__import__
    worker_pid = os.getpid()
    working_dir = os.getcwd()  # noqa: PTH109

    def check_before(module: str, position: int) -> None:
        due = {variable: value for index, variable, value in pending if index < position}
        pending[:] = [(index, variable, value) for index, variable, value in pending if index >= position]
        mismatched = [variable for variable, value in due.items() if os.environ.get(variable) != value]
        if mismatched:
            from lmres.link.messages import ImportedModules

            session = agent_link.current()
            if session is not None:
                session.send(
                    ImportedModules(pack([f"{ENV_ENTRY_PREFIX}{variable}=differs" for variable in mismatched]))
                )
            os.chdir(working_dir)
            reason = (
                f"the program imports {module} with another value of {mismatched[0]} than the first worker did."
                " From now on, each worker imports the modules that may depend on that variable itself"
            )
            _start_cold(env, fds, reason)
        if not pending:
            patches.remove(table.IMPORTS)

    def __import__(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> object:
        if not level and os.getpid() == worker_pid:
            position = preimporter.import_positions.get(name, 0)
            if pending:
                next_index, _, _ = pending[0]
                if next_index < position and not str((globals or {}).get("__name__")).startswith("lmres."):
                    check_before(name, position)
        return original_import(name, globals, locals, fromlist, level)

    patches.set_attribute(table.IMPORTS, builtins, "__import__", __import__)


def _unfreeze_gc(worker_pid: int) -> None:
    """Let the final garbage collection free the preimported objects. Otherwise Triton reports leaks at exit."""
    if os.getpid() == worker_pid:
        gc.unfreeze()


def _fork_worker(channel: socket.socket, agent_pid: int, descriptors: list[int]) -> bool:
    """Fork a worker that becomes a child of the agent. Return True in the worker and False in the server.

    This is a double fork. The intermediate process exits immediately, so the kernel reparents the worker to the agent
    (``PR_SET_CHILD_SUBREAPER``). The worker sends its pid through the last descriptor, and exits unless the agent
    acknowledges it.
    """
    try:
        child_pid = os.fork()
    except OSError:  # the agent sees the closed descriptor, and starts the worker cold
        child_pid = None
    if child_pid != 0:
        for fd in descriptors:
            os.close(fd)
        if child_pid is not None:
            os.waitpid(child_pid, 0)
        return False

    channel.close()
    if os.fork() != 0:
        os._exit(0)
    deadline_s = time.monotonic() + REPARENT_TIMEOUT_S
    while os.getppid() != agent_pid:
        if time.monotonic() > deadline_s:
            os._exit(1)
        time.sleep(0.0002)

    os.setsid()
    ctypes.CDLL(None).prctl(linux.PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    handshake_fd = descriptors[_FDS_PER_WORKER - 1]
    with socket.socket(fileno=handshake_fd) as handshake:
        handshake.sendall(struct.pack("!I", os.getpid()))
        if handshake.recv(1) != b"+" or os.getppid() != agent_pid:
            os._exit(1)
    return True


class ImportOutputBuffer:
    """Buffers the fork server's stdout and stderr in memory, so that each worker can print the imports' output."""

    def __init__(self) -> None:
        self._buffer_fds = [linux.memfd_create("lmres-warm") for _ in range(2)]
        for fd, buffer_fd in enumerate(self._buffer_fds, start=1):
            os.dup2(buffer_fd, fd)

    def check_size(self) -> None:
        """Raise CannotStartWarm if there is more output than can be stored."""
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.flush()
        size = sum(os.fstat(buffer_fd).st_size for buffer_fd in self._buffer_fds)
        if size > MAX_OUTPUT_BYTES:
            raise CannotStartWarm(
                f"the imports print {size} bytes, more than the {MAX_OUTPUT_BYTES} that can be buffered"
            )

    def connect(self, descriptors: Iterable[int]) -> None:
        """Redirect stdout and stderr to the worker's two ``descriptors``, and write the buffered output to them.

        ``sys.stdout`` and ``sys.stderr`` are reinitialized as if the interpreter had started with these descriptors.
        """
        for fd, worker_fd, buffer_fd in zip((1, 2), descriptors, self._buffer_fds):  # noqa: B905
            os.dup2(worker_fd, fd)
            os.close(worker_fd)
            data = os.pread(buffer_fd, MAX_OUTPUT_BYTES, 0)
            while data:
                written = os.write(fd, data)
                data = data[written:]
            os.close(buffer_fd)

        for fd, stream in ((1, sys.stdout), (2, sys.stderr)):
            if isinstance(stream, io.TextIOWrapper) and isinstance(stream.buffer, io.FileIO):
                raw = io.FileIO(fd, "wb", closefd=False)
                raw.name = stream.name
                # Reinitialize in place, because modules keep references to the stream. It is unbuffered because
                # torchrun passes -u.
                io.TextIOWrapper.__init__(stream, raw, stream.encoding, stream.errors, "\n", write_through=True)


class _EnvironmentBlock:
    """Writes a worker's token into the initial environment block of the process.

    The agent finds a worker's children by this token in ``/proc/PID/environ``, and a forked child has a copy of its
    parent's block. Only a reserved placeholder is overwritten, because C code may hold pointers into the rest.
    """

    def __init__(self, placeholder: str) -> None:
        self._placeholder_entry = f"{TOKEN_PLACEHOLDER_VARIABLE}={placeholder}".encode()
        try:
            with open("/proc/self/stat", "rb") as file:
                _, after_command = file.read().rsplit(b")", 1)
            fields = after_command.split()
            env_start = int(fields[_STAT_ENV_START])
            env_end = int(fields[_STAT_ENV_END])

            with open("/proc/self/mem", "rb") as memory:
                memory.seek(env_start)
                offset = memory.read(env_end - env_start).index(self._placeholder_entry + b"\0")
            self._address = env_start + offset
            self._write(self._placeholder_entry)
        except (OSError, ValueError, IndexError) as error:
            raise CannotStartWarm(f"the worker's token cannot be written to its environment: {error!r}") from error

    def write_token(self, token: str) -> None:
        entry = f"{TOKEN_VARIABLE}={token}".encode()
        if len(entry) != len(self._placeholder_entry):
            raise ValueError(
                f"the token has {len(token)} characters, expected {len(self._placeholder_entry)} with its name"
            )
        self._write(entry)

    def _write(self, text: bytes) -> None:
        with open("/proc/self/mem", "r+b", buffering=0) as memory:
            memory.seek(self._address)
            memory.write(text)


def _become_worker(
    env: dict[str, str],
    fds: list[int],
    preimporter: Preimporter,
    output: ImportOutputBuffer,
    env_block: _EnvironmentBlock,
) -> None:
    """Give a forked process the environment and streams of a worker. Fall back to a cold start on any error.

    Args:
        env: The worker's environment. ``WORKER_FDS_VARIABLE`` is added in place.
        fds: The descriptors of the agent channel, the progress page, stdout and stderr.
        preimporter: Provides the environment variables that the imports changed.
        output: The buffered output of the imports.
        env_block: Receives the worker's token.
    """
    channel_fd, page_fd, *stream_fds = fds
    env[WORKER_FDS_VARIABLE] = f"{channel_fd},{page_fd}"
    try:
        env_block.write_token(env[TOKEN_VARIABLE])
        output.connect(stream_fds)
        for name in (
            __name__,
            Preimporter.__module__,
            type(preimporter.graph).__module__,
        ):  # a cold worker does not import these modules
            sys.modules.pop(name, None)
        os.environ.clear()
        os.environ.update(
            {name: value for name, value in (env | preimporter.changed_variables).items() if value is not None}
        )
        for name in RANK_READERS.keys() & sys.modules.keys():
            sys.modules[name].rank_zero_only.rank = RANK_READERS[name](sys.modules[name])
        if "numpy.random" in sys.modules:
            sys.modules["numpy.random"].seed()  # otherwise all workers would draw the same numbers
        if "torch" in sys.modules:
            sys.modules["torch"].default_generator.seed()
    except BaseException as error:  # fall back to a cold start
        for fd, worker_fd in zip((1, 2), stream_fds, strict=True):
            with contextlib.suppress(OSError):  # already connected
                os.dup2(worker_fd, fd)
        _start_cold(env, (channel_fd, page_fd), repr(error))


def _start_cold(env: dict[str, str], fds: tuple[int, int], reason: str) -> NoReturn:
    """Re-execute the worker's command in this process, keeping the agent channel and the progress page open."""
    write_log_line(f"lmres: warm start failed; starting this worker without preloaded modules: {reason}")
    for fd in fds:
        os.set_inheritable(fd, True)
    channel_fd, page_fd = fds
    os.execve(sys.orig_argv[0], sys.orig_argv, {**env, WORKER_FDS_VARIABLE: f"{channel_fd},{page_fd}"})


def _send(channel: socket.socket, message: dict[str, object]) -> None:
    data = json.dumps(message).encode("ascii")
    channel.sendall(FRAME_HEADER.pack(len(data)) + data)


def _receive(channel: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Return the next message and its descriptors. Exit if the agent has closed the connection."""
    descriptors: list[int] = []
    data = b""
    size = FRAME_HEADER.size
    while len(data) < size:
        chunk, received_fds, _flags, _address = socket.recv_fds(channel, min(65536, size - len(data)), _FDS_PER_WORKER)
        if not chunk:
            os._exit(0)
        descriptors += received_fds
        data += chunk
        if size == FRAME_HEADER.size and len(data) == FRAME_HEADER.size:
            (payload_size,) = FRAME_HEADER.unpack(data)
            size += payload_size
            if size > MAX_MESSAGE_BYTES:
                os._exit(1)

    for fd in descriptors:
        os.set_inheritable(fd, False)
    return json.loads(data[FRAME_HEADER.size :]), descriptors
