"""Start and initialize the daemons that can outlive an agent: the store and the vault.

A daemon runs in its own session, and inherits only its log file and a listening socket. The parent binds that socket,
so clients that connect early wait in the listen queue. Running Python with ``-S`` (no ``site``) makes startup a third
faster, and keeps code from the training environment out of the daemon.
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
from importlib import import_module
from pathlib import Path
from types import ModuleType

from lmres.system.collector import importing
from lmres.system.linux import JOB_SIGNALS
from lmres.system.oom_score import set_oom_score

MAX_LOG_LINE = 500
_MAX_LOG_BYTES = 1 << 20
_ROOT = str(Path(__file__).resolve().parents[2])
_PATH_VARIABLE = re.compile(r"(AWS|AZURE|GOOGLE|FSSPEC|SSL)_\w*(FILE|DIR|PATH|BUNDLE|CREDENTIALS)")
"""Matches the environment variables that point object store clients to files, such as credentials."""


@contextlib.contextmanager
def signals_blocked() -> Iterator[None]:
    """Block ``JOB_SIGNALS``, so that a child started in this context cannot receive one before it ignores them."""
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
    other_fds: Sequence[int] = (),
) -> subprocess.Popen[bytes]:
    """Start a Python daemon that calls ``main(arguments)`` in the given module.

    Args:
        module: The dotted name of an lmres module that defines ``main``.
        arguments: The arguments for ``main``. They must include the file descriptor number of ``listener``.
        libraries: The installed packages that the module imports.
        listener: The listening socket that the daemon inherits. This process's copy is closed, even on failure.
        log_path: The file to which the daemon's stdout and stderr are appended.
        oom_score: The daemon's ``oom_score_adj``, one of the constants in ``lmres.system.oom_score``.
        inherit_sys_path: Whether to pass on ``sys.path``, for a daemon whose imports are not all known in advance.
        other_fds: Further file descriptors that the daemon inherits.

    Raises:
        OSError: If the log cannot be opened or the process cannot be started.
    """
    roots = {str(Path(str(library.__file__)).resolve().parent.parent): None for library in libraries}
    if inherit_sys_path:
        roots |= {str(Path(root).absolute()): None for root in sys.path[1:]}  # skip the script's directory
    # Append the directories, so that their modules cannot shadow the standard library.
    code = f"import sys; sys.path.extend({[_ROOT, *roots]!r}); from {__name__} import run; run({module!r})"

    # Relative paths would break, because the daemon has a different working directory.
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
            pass_fds=(listener.fileno(), *other_fds),
            start_new_session=True,
        )
    set_oom_score(process.pid, oom_score)
    return process


def run(module: str) -> None:
    """The entry point of the process that ``start_detached`` starts."""
    with importing():
        main = import_module(module).main
    main(sys.argv[1:])


def init_daemon(listener_fd: int, *, max_open_files: int) -> socket.socket:
    """Initialize a process that was started by ``start_detached``.

    The daemon ignores ``JOB_SIGNALS``, because the agent receives them too and still needs the daemon while it handles
    them. SIGKILL always works.

    Args:
        listener_fd: The file descriptor of the inherited listening socket.
        max_open_files: The number of files that the daemon may need to have open.

    Returns:
        The listening socket, in non-blocking mode.
    """
    for signum in JOB_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    # The inherited mask would keep any handler that is installed later from running.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, JOB_SIGNALS)
    raise_open_file_limit(max_open_files)

    listener = socket.socket(fileno=listener_fd)
    listener.set_inheritable(False)
    listener.setblocking(False)
    return listener


def raise_open_file_limit(max_open_files: int) -> None:
    """Raise the soft limit on open files to ``max_open_files``, as far as the hard limit allows."""
    with contextlib.suppress(OSError, ValueError):
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft != resource.RLIM_INFINITY and soft < max_open_files:
            new_limit = max_open_files if hard == resource.RLIM_INFINITY else min(max_open_files, hard)
            resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))


def trim_log() -> None:
    """Empty the daemon's log (stderr) if it exceeds the size limit, to make room for newer lines."""
    with contextlib.suppress(OSError, ValueError):
        if os.fstat(2).st_size > _MAX_LOG_BYTES:
            os.ftruncate(2, 0)


def log(line: str) -> None:
    """Append a timestamped line to the daemon's log."""
    trim_log()
    with contextlib.suppress(OSError, ValueError):  # a full disk must not crash the daemon
        os.write(2, f"{time.strftime('%H:%M:%S')} {line[:MAX_LOG_LINE]}\n".encode(errors="replace"))
