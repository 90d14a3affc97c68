"""Start the fork servers of agents by fork, from a process that has already imported torch and its compiler.

Each agent starts a fork server (``lmres.adapters.bootstrap.fork_server``), which would spend about four seconds of
processor time on these imports. The agents of these tests are forked (``forked``) with all of them. So each forks one
more process at its start, which becomes its fork server and does everything else as usual.

A test of the real start sets any variable that imports may read, such as PYTHONPATH.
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
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import CodeType
from typing import Any

from lmres.link.environment import BOOTSTRAP_DIR, FORK_SERVER_FD_VARIABLE, TOKEN_PLACEHOLDER_VARIABLE
from lmres.system.oom_score import FORK_SERVER_SCORE, set_oom_score

TOKEN_LENGTH = 32
"""That of the workers' token, which must fit into the environment of the process that all are forked from."""
DEVICE_PACKAGES = str(Path(__file__).parents[2] / "device" / "site-packages")
"""The folder with the simulated device. It changes no import of torch, so it may be in PYTHONPATH of a forked process.
Its name makes lmres take the device for an installed package, and not for a part of the program."""
ANSWER_S = 30.0
_PR_SET_PDEATHSIG = 1


def split_off(fits: Callable[[Mapping[str, str]], bool]) -> CodeType | str | None:
    """Fork a process that waits for requests, while this agent has only one thread. Returns None in the agent, and the
    program in a worker. ``fits`` returns whether a process with this environment would import the same."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork():
        theirs.close()
        install(ours, fits)
        return None
    ours.close()
    return _serve(theirs)


def install(helper: socket.socket, fits: Callable[[Mapping[str, str]], bool]) -> None:
    """Let this agent send a request for each fork server."""
    from lmres.rendezvous.workers import warm_start

    start_server, adopting = warm_start.start_server, warm_start.as_subreaper
    lock = threading.Lock()

    @contextlib.contextmanager
    def adopting_one() -> Iterator[None]:
        with lock, adopting():
            yield

    def start(launch: Any, *, token_length: int) -> Any:
        env = {**launch.env, TOKEN_PLACEHOLDER_VARIABLE: "-" * token_length}
        if launch.args[2] == "-m" or token_length != TOKEN_LENGTH or not fits(env):
            return start_server(launch, token_length=token_length)
        ours, theirs = socket.socketpair()
        answer, reply = socket.socketpair()
        answer.settimeout(ANSWER_S)
        with theirs, answer, adopting_one():
            with reply:
                request = json.dumps([launch.args, env, os.getpid()]).encode()
                socket.send_fds(helper, [request], [theirs.fileno(), reply.fileno()])
            (pid,) = struct.unpack("!I", answer.recv(4))
        ours.settimeout(warm_start._REPLY_TIMEOUT_S)
        set_oom_score(pid, FORK_SERVER_SCORE)
        return warm_start.ForkProcess(
            child=warm_start.ForkedChild(pid),  # type: ignore[arg-type, attr-defined]
            channel=ours,
            launch=launch,
        )

    warm_start.as_subreaper = adopting_one
    warm_start.start_server = start


def _serve(agent: socket.socket) -> CodeType | str:
    """Fork a fork server for each request. Returns only in its workers."""
    while True:
        request, numbers, *_ = socket.recv_fds(agent, 1 << 20, 2)
        if not request:  # the agent has ended
            os._exit(0)
        if os.fork() == 0:
            break
        for each in numbers:
            os.close(each)
        os.wait()
    if os.fork():
        os._exit(0)
    agent.close()
    try:
        return _become_server(*json.loads(request), *numbers)
    except Exception:
        traceback.print_exc()
        os._exit(1)


def _become_server(args: list[str], env: dict[str, str], agent: int, channel: int, reply: int) -> CodeType | str:
    end = time.monotonic() + ANSWER_S
    while os.getppid() != agent:
        assert time.monotonic() < end, "the agent has not adopted its fork server"
        if select.select([reply], [], [], 0.0005)[0]:  # the agent was killed meanwhile
            os._exit(1)
    os.setsid()
    end_with_parent()
    for each in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(each, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for each in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(each, signal.SIG_IGN)
    os.environ.clear()
    os.environ.update(env, **{FORK_SERVER_FD_VARIABLE: str(channel)})
    sys.orig_argv = args
    find_device()
    with socket.socket(fileno=reply) as answer:
        answer.sendall(struct.pack("!I", os.getpid()))

    from lmres.adapters.bootstrap import fork_server

    check_variables = fork_server.serve()
    program = _become_worker(args)
    check_variables()
    return program


def _become_worker(args: list[str]) -> CodeType | str:
    _hide_tests()
    sys.path[0] = BOOTSTRAP_DIR
    sys.argv[:] = args[2:]
    with contextlib.suppress(ImportError):  # as if there was none
        import sitecustomize  # noqa: F401
    sys.path.insert(0, "")
    return begin(args[2:])


def begin(arguments: list[str]) -> CodeType | str:
    """Do what the interpreter does between its start and the program, and return the program. ``arguments``: as after
    ``python``."""
    _hide_tests()
    find_device()
    if arguments[0] == "-m":
        sys.argv[1:] = arguments[2:]
        return f"import runpy; runpy.run_module({arguments[1]!r}, run_name='__main__', alter_sys=True)"
    sys.argv[:] = arguments
    script = Path(arguments[0]).absolute()
    sys.path[0] = str(script.parent)
    vars(sys.modules["__main__"])["__file__"] = str(script)
    return compile(script.read_bytes(), str(script), "exec")


def find_device() -> None:
    """Follow PYTHONPATH, in the one folder in which it may differ from that of the helper."""
    if DEVICE_PACKAGES in os.environ.get("PYTHONPATH", "").split(os.pathsep) and DEVICE_PACKAGES not in sys.path:
        sys.path.append(DEVICE_PACKAGES)


def _hide_tests() -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] == "tests"]:
        del sys.modules[name]


def end_with_parent() -> None:
    """Let the kernel kill this process when its parent dies."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
