"""The fork server of an agent: a process that has imported the modules of a program, and from which workers are forked.

The agent starts it with the workers' own command (same interpreter, options, script and arguments). It is held while
the interpreter imports ``site``, that is before the interpreter reads the program. Until then it imports only modules
of the standard library and of installed packages. For each worker it forks a child. The child takes over the worker's
environment, streams and descriptors, attaches like a cold worker, and returns. The interpreter itself then sets
``__main__``, ``sys.path[0]`` and ``-m``, so tracebacks and exit codes are the usual ones.

If an import has a side effect that a new worker would not have (``preimport``), the server reports ``unfit`` to the
agent and exits.

Output of the imports is stored, and printed when a worker begins. If a child fails while it becomes the worker, or its
program sets other variables than the imports have had, it executes the same command again. The result is a cold start
with the same pid, a moment later.

The server and the agent exchange messages on a stream socket: a length (4 bytes), then JSON. The agent sends names of
modules, and later more names when it has learned them. The server answers each time after it has imported them. A
message with an environment and five descriptors asks for a worker.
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

from lmres.adapters.bootstrap.preimport import RANK_READERS, CannotStartWarm, Warmed
from lmres.adapters.runtime import agent_link
from lmres.link.environment import FD_VARIABLE, FDS_VARIABLE, MARK_VARIABLE, TOKEN_VARIABLE
from lmres.link.modules import MAX_MESSAGE_BYTES, SET, Places, pack
from lmres.system import linux
from lmres.system.log_output import say

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any, NoReturn

LENGTH = struct.Struct("!I")
"""Of a frame. ``lmres.system.framing`` is not imported, because a warm worker must have the modules of a cold one."""
ADOPTION_S = 10.0
"""How long a worker waits until it is a child of the agent. Normally that takes less than a millisecond."""
MAX_OUTPUT_BYTES = 64 * 1024


def stand_by() -> Callable[[], None]:
    """Import modules, and fork workers. Returns only in a worker, which then has the environment of a cold one. It
    must call the result when it has attached, just before its program begins."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, linux.JOB_SIGNALS)  # a fork does not inherit those that wait
    channel = socket.socket(fileno=int(os.environ.pop(FD_VARIABLE)))
    channel.set_inheritable(False)
    mark = os.environ.pop(MARK_VARIABLE)
    message, descriptors = _receive(channel)
    output = HeldOutput()
    sys.modules.pop(linux.__name__)  # a cold worker does not have it yet
    del vars(sys.modules["lmres.system"])["linux"]
    try:
        warmed, block = Warmed(Places()), _EnvironmentBlock(mark)
        while True:
            if "modules" in message:
                warmed.run(message["modules"])
                output.check()
                gc.collect()
                gc.freeze()  # a collection in a worker would otherwise copy all memory that it shares with this process
                _send(channel, {"kind": "ready", "pid": os.getpid(), **warmed.facts()})
            elif _fork_worker(channel, message["agent"], descriptors):
                break
            message, descriptors = _receive(channel)
    except CannotStartWarm as unfit:
        _send(channel, {"kind": "unfit", "name": unfit.name, "reason": unfit.reason})
        os._exit(0)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    _become(message["env"], descriptors[:4], warmed, output, block)
    atexit.register(_thaw, os.getpid())
    if not warmed.expected():
        return lambda: None
    fds = descriptors[0], os.dup(descriptors[1])  # attaching closes that of the page
    return lambda: _check_variables(warmed, message["env"], fds)


def _check_variables(warmed: Warmed, env: dict[str, str], fds: tuple[int, int]) -> None:
    """Start cold if the program comes to an import with other variables than that import has had here."""
    from lmres.adapters.interpose import patches, table

    expected, original, worker, folder = warmed.expected(), builtins.__import__, os.getpid(), os.getcwd()  # noqa: PTH109

    def __import__(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> object:
        place = 0 if level or os.getpid() != worker else warmed.places.get(name, 0)
        if expected and expected[0][0] < place and not str((globals or {}).get("__name__")).startswith("lmres."):
            due = {variable: value for at, variable, value in expected if at < place}
            expected[:] = [each for each in expected if each[0] >= place]
            if other := [variable for variable, value in due.items() if os.environ.get(variable) != value]:
                from lmres.link.messages import Modules

                if (session := agent_link.current()) is not None:
                    session.send(Modules(pack([f"{SET}{variable}=differs" for variable in other])))
                os.chdir(folder)
                _start_cold(env, fds, f"the program has not set {other[0]} as in an earlier start")
            if not expected:
                patches.remove(table.IMPORTS)
        return original(name, globals, locals, fromlist, level)

    patches.put(table.IMPORTS, builtins, "__import__", __import__)


def _thaw(worker: int) -> None:
    """Let the last collection free the imported objects, as in a cold worker. Else Triton reports leaks."""
    if os.getpid() == worker:
        gc.unfreeze()


def _fork_worker(channel: socket.socket, agent: int, descriptors: list[int]) -> bool:
    """Fork a worker as a child of the agent, not of this process. Return True in the worker, False in this process.

    The worker's parent ends at once, so the kernel gives the worker to the agent (``PR_SET_CHILD_SUBREAPER``). The
    worker sends its pid through the last descriptor. It ends if the agent does not answer.
    """
    try:
        child = os.fork()
    except OSError:  # the agent sees the closed descriptor, and starts the worker cold
        child = None
    if child != 0:
        for number in descriptors:
            os.close(number)
        if child is not None:
            os.waitpid(child, 0)
        return False
    channel.close()
    if os.fork() != 0:
        os._exit(0)
    end = time.monotonic() + ADOPTION_S
    while os.getppid() != agent:
        if time.monotonic() > end:
            os._exit(1)
        time.sleep(0.0002)
    os.setsid()
    ctypes.CDLL(None).prctl(linux.PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    with socket.socket(fileno=descriptors[4]) as handshake:
        handshake.sendall(struct.pack("!I", os.getpid()))
        if handshake.recv(1) != b"+" or os.getppid() != agent:
            os._exit(1)
    return True


class HeldOutput:
    """Store standard output and error in memory until the worker begins, then print them."""

    def __init__(self) -> None:
        self._kept = [linux.memfd_create("lmres-warm") for _ in range(2)]
        for number, memory in enumerate(self._kept, start=1):
            os.dup2(memory, number)

    def check(self) -> None:
        """Raise CannotStartWarm if there is more output than can be stored."""
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.flush()
        size = sum(os.fstat(memory).st_size for memory in self._kept)
        if size > MAX_OUTPUT_BYTES:
            raise CannotStartWarm(f"the imports print {size} bytes")

    def connect(self, descriptors: Iterable[int]) -> None:
        """Connect the streams of the worker, print the stored output, and set up ``sys.stdout`` and ``sys.stderr`` as
        the interpreter does for these descriptors."""
        for number, real, memory in zip((1, 2), descriptors, self._kept):  # noqa: B905
            os.dup2(real, number)
            os.close(real)
            data = os.pread(memory, MAX_OUTPUT_BYTES, 0)
            while data:
                data = data[os.write(number, data) :]
            os.close(memory)
        for number, stream in ((1, sys.stdout), (2, sys.stderr)):
            if isinstance(stream, io.TextIOWrapper) and isinstance(stream.buffer, io.FileIO):
                raw = io.FileIO(number, "wb", closefd=False)
                raw.name = stream.name
                # The same object, because modules keep references to it. It is unbuffered, as torchrun uses -u.
                io.TextIOWrapper.__init__(stream, raw, stream.encoding, stream.errors, "\n", write_through=True)


class _EnvironmentBlock:
    """Write the worker's token into the environment block that the process was started with.

    The agent finds a worker's children by this token in /proc/PID/environ, and a forked child has a copy of its
    parent's block. Only the space that was reserved for the token is written, because C code may have kept pointers to
    the rest.
    """

    def __init__(self, mark: str) -> None:
        self._room = f"{MARK_VARIABLE}={mark}".encode()
        try:
            with open("/proc/self/stat", "rb") as file:
                fields = file.read().rsplit(b")", 1)[1].split()
            begin, end = int(fields[47]), int(fields[48])
            with open("/proc/self/mem", "rb") as memory:
                memory.seek(begin)
                at = memory.read(end - begin).index(self._room + b"\0")
            self._at = begin + at
            self._write(self._room)
        except (OSError, ValueError, IndexError) as error:
            raise CannotStartWarm(f"the worker's token cannot be written to its environment: {error!r}") from error

    def mark(self, token: str) -> None:
        text = f"{TOKEN_VARIABLE}={token}".encode()
        if len(text) != len(self._room):
            raise ValueError(f"the token has {len(token)} characters, expected {len(self._room)} with its name")
        self._write(text)

    def _write(self, text: bytes) -> None:
        with open("/proc/self/mem", "r+b", buffering=0) as memory:
            memory.seek(self._at)
            memory.write(text)


def _become(env: dict[str, str], fds: list[int], warmed: Warmed, output: HeldOutput, block: _EnvironmentBlock) -> None:
    channel, page, *streams = fds
    env[FDS_VARIABLE] = f"{channel},{page}"
    try:
        block.mark(env[TOKEN_VARIABLE])
        output.connect(streams)
        for name in (__name__, Warmed.__module__):  # a cold worker does not have them
            sys.modules.pop(name, None)
        os.environ.clear()
        os.environ.update({name: value for name, value in (env | warmed.changed).items() if value is not None})
        for name in RANK_READERS.keys() & sys.modules.keys():
            sys.modules[name].rank_zero_only.rank = RANK_READERS[name](sys.modules[name])
        if "numpy.random" in sys.modules:
            sys.modules["numpy.random"].seed()  # otherwise all workers would draw the same numbers
    except BaseException as error:  # the same command is executed again, as if it were started now
        for number, real in zip((1, 2), streams, strict=True):
            with contextlib.suppress(OSError):  # already connected
                os.dup2(real, number)
        _start_cold(env, (channel, page), repr(error))


def _start_cold(env: dict[str, str], fds: tuple[int, int], reason: str) -> NoReturn:
    say(f"lmres: a warm worker starts cold: {reason}")
    for number in fds:
        os.set_inheritable(number, True)
    os.execve(sys.orig_argv[0], sys.orig_argv, {**env, FDS_VARIABLE: f"{fds[0]},{fds[1]}"})


def _send(channel: socket.socket, message: dict[str, object]) -> None:
    data = json.dumps(message).encode("ascii")
    channel.sendall(LENGTH.pack(len(data)) + data)


def _receive(channel: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Return the next message and its descriptors. Exit if the agent has closed the connection."""
    descriptors: list[int] = []
    data = b""
    size = LENGTH.size
    while len(data) < size:
        part, sent, _flags, _address = socket.recv_fds(channel, min(65536, size - len(data)), 5)
        if not part:
            os._exit(0)
        descriptors += sent
        data += part
        if size == LENGTH.size and len(data) == LENGTH.size:
            size += LENGTH.unpack(data)[0]
            if size > MAX_MESSAGE_BYTES:
                os._exit(1)
    for number in descriptors:
        os.set_inheritable(number, False)
    return json.loads(data[LENGTH.size :]), descriptors
