"""Start the processes of an agent that outlive it, its store and its vault, and what both do when they begin.

Such a process leads its own session. It inherits only its log and a listening socket, which the parent has already
bound, so that early clients wait in the listen queue. ``-S`` (no ``site``) makes the start a third faster, and keeps
code of the training environment out of the process.
"""

import contextlib
import os
import re
import resource
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import ModuleType

from lmres.system.linux import JOB_SIGNALS
from lmres.system.oom_score import set_oom_score

MAX_LOG_LINE = 500
_MAX_LOG_BYTES = 1 << 20
_ROOT = str(Path(__file__).resolve().parents[2])
_PATH_VARIABLE = re.compile(r"(AWS|AZURE|GOOGLE|FSSPEC|SSL)_\w*(FILE|DIR|PATH|BUNDLE|CREDENTIALS)")
"""Variables that tell the clients of object stores where their files are."""


@contextlib.contextmanager
def signals_blocked() -> Iterator[None]:
    """Block ``JOB_SIGNALS``, so that a process that is started meanwhile does not get one before it ignores them."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def start_detached(
    module: str,
    arguments: Sequence[str],
    *,
    libraries: Sequence[ModuleType],
    listener: socket.socket,
    log_path: Path,
    oom_score: int,
    inherit_sys_path: bool = False,
) -> subprocess.Popen[bytes]:
    """Start a Python process that calls ``main(arguments)`` of this module of lmres.

    The arguments must contain the number of the listening socket. The socket is always closed in this process.
    ``libraries``: the installed packages that the module needs. ``oom_score``: a constant of
    ``lmres.system.oom_score``. ``imports_any``: it also needs packages that are not known here. Raises OSError.
    """
    roots = {str(Path(str(library.__file__)).resolve().parent.parent): None for library in libraries}
    if inherit_sys_path:
        roots |= {str(Path(root).absolute()): None for root in sys.path[1:]}  # the first is the folder of the program
    # These folders come last, so that no module in them hides a module of the standard library.
    code = f"import sys; sys.path.extend({[_ROOT, *roots]!r}); from {module} import main; main(sys.argv[1:])"

    # The process has another working directory.
    paths = {name: path for name, path in os.environ.items() if _PATH_VARIABLE.fullmatch(name)}
    absolute_paths = {name: str(Path(path).absolute()) for name, path in paths.items() if os.path.lexists(path)}

    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
    with listener, open(os.open(log_path, flags, 0o600), "ab") as log_file, signals_blocked():
        process = subprocess.Popen(
            [sys.executable, "-S", "-c", code, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
            cwd="/",
            env=os.environ | absolute_paths,
            pass_fds=(listener.fileno(),),
            start_new_session=True,
        )
    set_oom_score(process.pid, oom_score)
    return process


def init_daemon(listener_fd: int, *, max_open_files: int) -> socket.socket:
    """Prepare this process, which ``start_detached`` has started, and return its listening socket.

    The process ignores ``JOB_SIGNALS``, because the agent gets them too and still needs it. SIGKILL always works.
    ``files``: how many files it may have to open.
    """
    for signum in JOB_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, JOB_SIGNALS)  # inherited: a handler set later would never be called
    raise_open_file_limit(max_open_files)

    listener = socket.socket(fileno=listener_fd)
    listener.set_inheritable(False)
    listener.setblocking(False)
    return listener


def raise_open_file_limit(max_open_files: int) -> None:
    """Let this process open so many files, as far as its hard limit allows."""
    with contextlib.suppress(OSError, ValueError):
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft != resource.RLIM_INFINITY and soft < max_open_files:
            new_limit = max_open_files if hard == resource.RLIM_INFINITY else min(max_open_files, hard)
            resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))


def trim_log() -> None:
    """Empty the log (standard error) if it is full, since the newest lines matter."""
    with contextlib.suppress(OSError, ValueError):
        if os.fstat(2).st_size > _MAX_LOG_BYTES:
            os.ftruncate(2, 0)


def log(line: str) -> None:
    """Append one line to the log."""
    trim_log()
    with contextlib.suppress(OSError, ValueError):  # a full disk must not end the process
        os.write(2, f"{time.strftime('%H:%M:%S')} {line[:MAX_LOG_LINE]}\n".encode(errors="replace"))
