"""Start agents as forks of this process, so that they need not import torch again."""

from __future__ import annotations

import atexit
import os
import runpy
import signal
import sys
import tempfile
import traceback
from typing import NoReturn

from lmres.drill.cluster import AgentProcess, Cluster, wait_until


class ForkedCluster(Cluster):
    """Each command must be ``python -m MODULE ...``. This process must have no other threads."""

    def spawn(self, command: list[str], env: dict[str, str], output: int) -> AgentProcess:
        sys.stdout.flush()
        sys.stderr.flush()
        pid = os.fork()
        if pid == 0:
            _become(command[2:], env, output)
        return _Fork(pid)


class _Fork:
    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._code: int | None = None

    def poll(self) -> int | None:
        if self._code is None:
            ended, status = os.waitpid(self.pid, os.WNOHANG)
            self._code = os.waitstatus_to_exitcode(status) if ended else None
        return self._code

    def wait(self, timeout: float) -> int:
        wait_until(f"the end of process {self.pid}", lambda: self.poll() is not None, timeout)
        assert self._code is not None
        return self._code

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)


def _become(argv: list[str], env: dict[str, str], output: int) -> NoReturn:
    """Run the module ``argv[0]`` as a new interpreter would, and never return into the code of the parent."""
    code = 1
    try:
        atexit._clear()
        os.setsid()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.environ.clear()
        os.environ.update(env)
        sys.argv, tempfile.tempdir = argv, None
        sys.modules.pop(argv[0], None)
        runpy.run_module(argv[0], run_name="__main__", alter_sys=True)
        code = 0
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        try:
            atexit._run_exitfuncs()  # the agent writes the rest of its log there
            sys.stderr.flush()
        finally:
            os._exit(code)
