"""Attach a worker to its agent at interpreter startup, after running the user's ``sitecustomize``.

This is the first ``sitecustomize`` on the worker's path, and it must be invisible to the program. It removes its folder
from ``sys.path`` and leaves either the user's module or nothing in ``sys.modules``. If the user has no such module, the
ImportError that the interpreter expects propagates from here, as does any error in the user's module. The folder stays
in ``PYTHONPATH`` as long as a child process may be the training process.

Every interpreter that a wrapper starts runs this file, so it must also be harmless in an old Python without lmres.

A fork server (``bootstrap.fork_server``) blocks in this module. Each forked worker continues like a new process.
"""

import os
import sys

HERE = os.path.dirname(os.path.abspath(__file__))  # noqa: PTH100, PTH120 (pathlib costs milliseconds here)


def _remove_from_path() -> None:
    sys.path[:] = [entry for entry in sys.path if entry != HERE]
    entries = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    if HERE in entries and "LMRES_WORKER_LINK" not in os.environ and "LMRES_RUN" not in os.environ:
        entries.remove(HERE)
        if entries:
            os.environ["PYTHONPATH"] = os.pathsep.join(entries)
        else:
            del os.environ["PYTHONPATH"]


class _MissingLmresReporter:
    """An import hook that reports, when torch is imported, that this interpreter cannot import lmres."""

    def __init__(self, agent_address: "str | None", error: Exception, is_worker: bool) -> None:
        self._agent_address = agent_address
        self._error = error
        self._is_worker = is_worker
        self._is_reported = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name != "torch" or self._is_reported:
            return
        self._is_reported = True

        reason = f"{sys.executable} cannot import lmres ({self._error!r}). Install the same version of lmres there"
        sys.stderr.write(f"lmres: the program runs without protection: {reason}\n")
        if self._is_worker and os.environ.get("LMRES_RESUME_STEP", "0") != "0":
            os._exit(1)  # avoid a silent restart from step 0; the next plan falls back to the user checkpoint
        if self._agent_address is None:
            return
        import socket

        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as agent:
            agent.settimeout(10)
            try:
                agent.connect(f"\0{self._agent_address}")
                agent.send(f"!{reason}".encode(errors="replace"))
                agent.recv(1)
            except OSError as error:
                sys.stderr.write(f"lmres: failed to notify the agent that this program is unprotected: {error!r}\n")


def _attach() -> None:
    """Attach to the agent, or install the launcher hook in a non-worker process under ``lmres run``."""
    worker_fds = os.environ.pop("LMRES_WORKER_FDS", None)  # only for this process, not for its children
    agent_address = os.environ.get("LMRES_WORKER_LINK")
    is_child_of_agent = agent_address is None or agent_address.startswith(f"lmres-{os.getppid()}-")
    if os.getpid() != os.getsid(0) or not is_child_of_agent:
        worker_fds = None  # this is not the worker itself

    try:
        if worker_fds is None and agent_address is None:
            if "LMRES_RUN" in os.environ:  # not a worker, but possibly a launcher under ``lmres run``
                from lmres.prefix.hook import install

                install()
            return
        from lmres.adapters.bootstrap.attach import attach_worker
    except Exception as error:  # another interpreter, or the package is broken
        sys.meta_path.insert(0, _MissingLmresReporter(agent_address, error, worker_fds is not None))
        return
    attach_worker(worker_fds)


_remove_from_path()
sys.path_importer_cache.pop(HERE, None)
del sys.modules["sitecustomize"]
check_variables = None
if "LMRES_WARM_FD" in os.environ:
    try:
        from lmres.adapters.bootstrap import attach, fork_server  # noqa: F401 (the workers need ``attach``)

        check_variables = fork_server.serve()  # returns only in forked workers
    except BaseException:  # also KeyboardInterrupt, because the interpreter would go on to run the user's program
        import traceback

        traceback.print_exc()
        os._exit(1)
    _remove_from_path()  # again, because the forked worker received a new environment
try:
    __import__("sitecustomize")  # finds the user's module, now that this folder is off the path
finally:
    _attach()
    if check_variables is not None:
        check_variables()
