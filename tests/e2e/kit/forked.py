"""Start Python programs by fork, from a helper process that has already imported torch.

Each new process would spend two to four seconds of processor time on its imports. The helper does them once for each
pytest process. Otherwise ``start_python`` does what ``subprocess.Popen`` does with ``python ARGUMENTS``. If they are
those of a torchrun agent, its fork servers are forked too (``forked_workers``).

    pytest ──── request ────> helper ──fork──> middle ──fork──> program
       └─────────────── adopts the program when the middle process ends

``/proc/PID/cmdline`` and ``environ`` of a forked process are those of the helper. A test that depends on them, or on
the imports themselves, puts a command like ``env`` before the agent's: ``Cluster.start(prefix=["env"])``.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib.util
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from tempfile import TemporaryFile
from types import CodeType
from typing import Any

from lmres.link.environment import BOOTSTRAP_DIR, RUN_VARIABLE, TOKEN_PLACEHOLDER_VARIABLE
from lmres.rendezvous.workers.fork_safety import LAUNCH_VARIABLES
from lmres.rendezvous.workers.warm_start import as_subreaper
from tests.e2e.kit.forked_workers import DEVICE_PACKAGES, TOKEN_LENGTH, begin, end_with_parent, split_off

PROGRAM = "exec(__import__('tests.e2e.kit.forked', fromlist=['serve']).serve({}))"
"""That of the helper. Its module ``__main__`` has no other names, so it can become that of a worker."""
LAZY = "torch.profiler._cupti_monitor"
"""The first optimizer step imports it, in those versions of torch that have it."""
IMPORTS = ("numpy", "torch", "torch.distributed.run", "torch.nn.parallel", "torch.optim", LAZY, "lmres.assembly",
           "lmres.adapters.bootstrap.attach")  # fmt: skip
ADAPTERS = (
    "lmres.adapters.bootstrap.assemble",
    "lmres.autoresume.attachment",
    "lmres.adapters.detectors.watch.install",
)
"""A real fork server learns these from the first worker. They are left out if a test changes modules before a start."""
COMPILER = "torch._dynamo"
"""Optimizers import it. Programs with other frameworks set variables before that, so they import it themselves."""
AGENT = ["-m", "torch.distributed.run"]
TORCHRUN = [sys.executable, *AGENT]
NOT_READ = {*LAUNCH_VARIABLES, "PYTHONHASHSEED", "TORCHELASTIC_SIGNALS_TO_HANDLE", "TORCH_NCCL_ASYNC_ERROR_HANDLING"}
"""Variables that an agent sets for its workers. They have all the same order of sets, that of the helper."""
READ_BY_IMPORTS = ("PYTHON", "PYTORCH", "TORCH", "OMP_", "KMP_", "MKL_", "OPENBLAS", "LD_", "LOGLEVEL", "TMPDIR")
"""Variables that begin so may have an effect while Python starts or modules are imported."""
IN_NETWORK = ["ip", "netns", "exec"]
HELPERS: set[int] = set()
"""The pids of the helpers. They outlive the test that starts them."""
MOUNTS_VARIABLE = "TEST_MOUNTS_OF"
"""A forked program enters the mount namespace of the process with this pid."""
_CLONE_NEWNET = 0x4000_0000
_MAX_BYTES = 1 << 20
_START_S = 300.0  # the first start waits for the imports of a framework, which take minutes on a busy host


class ForkedProcess:
    """A child of this process, with the part of ``subprocess.Popen`` that the tests use."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float) -> int:
        end = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() > end:
                raise subprocess.TimeoutExpired(str(self.pid), timeout)
            time.sleep(0.02)
        return code

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)


def run_python(
    arguments: Sequence[str], *, folder: Path | None = None, env: Mapping[str, str] | None = None, timeout: float = 60
) -> subprocess.CompletedProcess[str]:
    """Do what ``subprocess.run`` does with ``python ARGUMENTS``, and return its output too. ``env`` adds variables."""
    full = {**os.environ, "OMP_NUM_THREADS": "1", **(env or {})}
    with TemporaryFile("w+") as out, TemporaryFile("w+") as err:
        process = start_python(arguments, full, out.fileno(), err.fileno(), folder=folder)
        try:
            code = process.wait(timeout)
        finally:
            process.kill()
        out.seek(0)
        err.seek(0)
        return subprocess.CompletedProcess(list(arguments), code, out.read(), err.read())


def start_torchrun(
    arguments: Sequence[str], env: Mapping[str, str], output: int, **more: Any
) -> ForkedProcess | subprocess.Popen[bytes]:
    """Start an agent. ``output``: the file descriptor for both of its streams. ``more``: see ``start_python``."""
    return start_python([*AGENT, *arguments], env, output, output, **more)


def start_python(
    arguments: Sequence[str],
    env: Mapping[str, str],
    out: int,
    err: int,
    *,
    folder: Path | None = None,
    network: str = "",
    python: str = sys.executable,
    imported: tuple[str, ...] = (),
) -> ForkedProcess | subprocess.Popen[bytes]:
    """Start a program in a session of its own. ``arguments``: a script or ``-m`` and a module, then those of the
    program. ``out``, ``err``: the descriptors of its streams. ``network``: the name of another network namespace.
    ``python``: another interpreter. ``imported``: more modules for the helper; ``NAME=value`` sets a variable for the
    later ones."""
    channel, settings = _helper(python, imported)
    if _import_settings(env, imported) != settings:
        command = [*([*IN_NETWORK, network] if network else []), python, *arguments]
        return subprocess.Popen(command, stdout=out, stderr=err, env=env, cwd=folder, start_new_session=True)
    request = json.dumps([list(arguments), dict(env), str(folder or ""), network])
    with as_subreaper():
        socket.send_fds(channel, [request.encode()], [out, err])
        return ForkedProcess(int(channel.recv(100)))


def _import_settings(env: Mapping[str, str], imported: Sequence[str]) -> dict[str, Any]:
    """Return what a program must have in common with the helper. It may repeat the variables that ``imported`` sets."""
    env = {**dict(name.split("=") for name in imported if "=" in name), **env}
    read = {k: v for k, v in env.items() if k.startswith(READ_BY_IMPORTS) and k not in NOT_READ}
    folders = read.pop("PYTHONPATH", "").split(os.pathsep)
    path = [folder for folder in folders if folder not in ("", BOOTSTRAP_DIR, DEVICE_PACKAGES)]
    return {"folder": os.getcwd(), "path": path, **read}  # noqa: PTH109


@cache
def _helper(python: str, imported: tuple[str, ...]) -> tuple[socket.socket, dict[str, Any]]:
    """Start the helper with this interpreter. It ends when this process does, because that closes the channel."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.settimeout(_START_S)
    env = {**os.environ, "OMP_NUM_THREADS": "1", TOKEN_PLACEHOLDER_VARIABLE: "-" * TOKEN_LENGTH}
    with theirs:
        imports = (*IMPORTS, COMPILER) if python == sys.executable else IMPORTS
        adapters = () if any(name.startswith("tests.e2e.kit.") for name in imported) else ADAPTERS
        command = [python, "-u", "-c", PROGRAM.format(theirs.fileno()), *imports, *imported, *adapters]
        helper = subprocess.Popen(command, pass_fds=[theirs.fileno()], env=env, start_new_session=True)
    HELPERS.add(helper.pid)
    return ours, _import_settings(env, imported)


def enter_network(network: str) -> None:
    """Do what ``ip netns exec`` does, except that /sys still shows the devices of the old network."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open(f"/run/netns/{network}") as file:
        if libc.setns(file.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"no access to the network namespace {network}")


def enter_mounts(pid: str) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    for kind in ("user", "mnt"):
        if not Path(f"/proc/{pid}/ns/{kind}").samefile(f"/proc/self/ns/{kind}"):
            with open(f"/proc/{pid}/ns/{kind}") as file:
                if libc.setns(file.fileno(), 0):
                    raise OSError(ctypes.get_errno(), f"no access to the namespaces of the process {pid}")


def serve(number: int) -> CodeType | str:
    """Fork a process for each request, as long as the socket with this number is open. Returns only in these processes
    and in the workers of agents, with the program to run."""
    imported = sys.argv[1:]
    for name in imported:
        if "=" in name:
            os.environ.update([name.split("=")])
        elif name != LAZY or importlib.util.find_spec(name):
            importlib.import_module(name)
    del sys.modules["torch.distributed.run"]  # it runs as __main__
    gc.collect()
    gc.freeze()  # all programs share these pages
    if "triton" in sys.modules:  # it would report what is never collected
        atexit.register(gc.unfreeze)
    assert len(os.listdir("/proc/self/task")) == 1, "a process with threads can not be forked safely"  # noqa: PTH208
    channel = socket.socket(fileno=number)
    while True:
        request, outputs, *_ = socket.recv_fds(channel, _MAX_BYTES, 2)
        if not request:
            sys.exit()
        middle = os.fork()
        if middle == 0:
            break
        for each in outputs:
            os.close(each)
        os.waitpid(middle, 0)
    middle = os.getpid()
    if os.fork():
        os._exit(0)
    arguments, env, folder, network = json.loads(request)
    if network:
        enter_network(network)
    if MOUNTS_VARIABLE in env:
        enter_mounts(env.pop(MOUNTS_VARIABLE))
    if folder:
        os.chdir(folder)
    os.environ.clear()
    os.environ.update(env)
    os.setsid()
    for stream, output in zip((1, 2), outputs, strict=True):
        os.dup2(output, stream)
        os.close(output)
    while os.getppid() == middle:
        time.sleep(0.001)
    end_with_parent()
    with channel:
        channel.send(str(os.getpid()).encode())
    if arguments[: len(AGENT)] == AGENT:
        own_settings = _import_settings(env, imported)  # the helper's, in the agent's working directory
        worker = split_off(lambda env: _import_settings(env, imported) == own_settings)
        if worker is not None:
            return worker
        if RUN_VARIABLE in env:  # under ``lmres run``, a new interpreter does this at its start
            importlib.import_module("lmres.prefix.hook").install()
    return begin(arguments)
