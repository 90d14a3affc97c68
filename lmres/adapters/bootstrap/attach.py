"""Attach a worker process to its agent.

A failure to attach must not break the program. At step 0, the program runs without protection. At a later step, it
would silently restart from the beginning, so the process exits instead and the next plan falls back to the user
checkpoint.

The worker connects at interpreter startup, so that even a failed import is reported. However, the worker may only be a
wrapper that launches the training process. Each process therefore asks the agent for permission to attach when it
imports torch (see ``rendezvous.workers.wrapped``). Until then, its children inherit the lmres environment variables.
"""

from __future__ import annotations

import os
import sys

from lmres.adapters.bootstrap import crash
from lmres.adapters.interpose.imports import prepend_finder, when_imported
from lmres.adapters.runtime.agent_link import WorkerSession, connect, request_attach
from lmres.link import environment as names
from lmres.system.log_output import write_log_line

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import MutableMapping
    from types import ModuleType

ATTACH_VARIABLE = "LMRES_ATTACH"
"""Lets the user declare whether a single process trains (1) or not (0)."""
_AGENT_VARIABLES = (names.LINK_VARIABLE, names.CHECKPOINT_VARIABLE, names.WATCH_VARIABLE, names.REPLICA_VARIABLE)


def attach_worker(worker_fds: str | None) -> None:
    """Attach this process to its agent and handle any failure. All waits have a timeout.

    Args:
        worker_fds: The comma-separated file descriptors inherited from the agent, or None in a process that a wrapper
            started.
    """
    try:
        if disabled := os.environ.get(names.DISABLE_VARIABLE):
            from lmres.adapters.interpose import patches

            patches.disabled.update(disabled.split(","))
        if code_settings := os.environ.get(names.CODE_VARIABLE):
            from lmres.adapters.code.install import install

            install(code_settings)
        attach(worker_fds)
    except Exception as error:
        _report_failure(error)


def attach(worker_fds: str | None) -> None:
    """Connect to the agent, and install lmres once torch is imported. Errors from ``connect`` propagate."""
    pid = os.getpid()
    initial_override = os.environ.pop(ATTACH_VARIABLE, None)
    worker_session = _connect(worker_fds) if worker_fds is not None else None
    if worker_session is not None:
        prepend_finder(worker_session.import_order)

    is_multiprocessing_child = any(argument.startswith("from multiprocessing.") for argument in sys.orig_argv)
    if is_multiprocessing_child:  # for example a DataLoader worker
        return
    if worker_session is None and names.LINK_VARIABLE not in os.environ:
        return

    # The program may change its environment before it imports torch.
    agent_address, checkpoint_config, watch_config, replica_config = map(os.environ.get, _AGENT_VARIABLES)

    def on_torch_import(_torch: ModuleType) -> None:
        """Install lmres before ``import torch`` returns to the program, if this is the training process."""
        if os.getpid() != pid:
            return
        session = worker_session
        try:
            override = os.environ.pop(ATTACH_VARIABLE, initial_override)
            if not _may_train(override, is_worker=worker_session is not None):
                return

            launcher, _ = names.find_launcher(sys.orig_argv)
            if launcher:
                write_log_line(
                    f"lmres: the training runs without protection: a worker started {launcher}, a second launcher."
                    " Start the training script without it"
                )
            if agent_address is not None:
                session = _claim_session(agent_address, worker_session)
            _clear_agent_variables(os.environ)
            if session is not None:
                from lmres.adapters.bootstrap.install import install

                install(session, checkpoint_config, watch_config, replica_config)
        except Exception as error:
            _report_failure(error, session, is_replica=replica_config is not None)

    when_imported("torch", on_torch_import, "the program runs without protection")


def _connect(worker_fds: str, *, may_be_helper: bool = False) -> WorkerSession | None:
    session = connect(worker_fds, may_be_helper=may_be_helper)
    if session is not None:
        crash.install(session)
        session.send_line(b'{"kind": "attached"}\n')  # ``messages.Attached``, whose module would be slow to import
    return session


def _may_train(override: str | None, *, is_worker: bool) -> bool:
    """Return whether this process may be the training process, honoring the ``LMRES_ATTACH`` override."""
    if override in ("0", "1"):
        return override == "1"
    if override:
        write_log_line(f"lmres: {ATTACH_VARIABLE} is ignored: found {override!r}, expected 0 or 1")
    if is_worker:
        return True
    from lmres.adapters.bootstrap.helper_detection import is_helper

    return not is_helper()


def _claim_session(agent_address: str, worker_session: WorkerSession | None) -> WorkerSession | None:
    """Ask the agent to attach this process. Return the session, or None if another process is attached instead."""
    try:
        descriptors = request_attach(agent_address)
    except ConnectionRefusedError:  # an unrelated job that inherited the variables, for example through sbatch
        return worker_session
    except OSError:
        if worker_session is None:
            raise
        return worker_session  # the worker may be in another network namespace, but is already connected

    if worker_session is not None or not descriptors:
        for descriptor in descriptors:
            os.close(descriptor)
        return worker_session if descriptors else None

    channel_fd, page_fd, *exit_code_fds = descriptors
    if exit_code_fds:  # absent if this is the worker process itself after an exec
        from lmres.adapters.bootstrap.exit_capture import record_exit_code

        record_exit_code(exit_code_fds[0])
    return _connect(f"{channel_fd},{page_fd}", may_be_helper=bool(exit_code_fds))


def _clear_agent_variables(env: MutableMapping[str, str]) -> None:
    """Remove the environment variables that would make child processes attach."""
    for name in (*_AGENT_VARIABLES, names.CODE_VARIABLE, names.DISABLE_VARIABLE):
        env.pop(name, None)
    names.hide_bootstrap(env)


def _report_failure(error: Exception, session: WorkerSession | None = None, *, is_replica: bool = False) -> None:
    """Log why attaching failed. Exit if the worker has to resume from a later step or belongs to a replica group."""
    resume_step = os.environ.get("LMRES_RESUME_STEP", "0")
    may_continue = resume_step == "0" and not is_replica
    try:
        from lmres.system.internal_errors import as_internal_error
        from lmres.system.torch_support import explain_error

        if is_replica and session is not None:  # there is no fallback, so the run's exit code must point to lmres
            internal_error = as_internal_error(error)
            crash.fail_worker(session, f"lmres.errors.{type(internal_error).__name__}", str(internal_error))
        consequence = "runs without protection" if may_continue else f"cannot continue from step {resume_step}"
        write_log_line(f"lmres: the program {consequence}, because attaching failed: {explain_error(error)}")
    finally:
        if not may_continue:
            os._exit(1)
