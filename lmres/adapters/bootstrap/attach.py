"""Attach this worker to its agent. If attaching fails, the program must not fail because of it.

At step 0 the program then runs without protection. From a later step it would silently start again from the beginning.
So the process ends instead, and the next plan lets the program start from its own checkpoint.
"""

from __future__ import annotations

import os
import sys

from lmres.adapters.bootstrap import crash, protect
from lmres.adapters.runtime import steps
from lmres.adapters.runtime.agent_link import (
    CHECKPOINT_VARIABLE,
    REPLICA_VARIABLE,
    WATCH_VARIABLE,
    WorkerSession,
    connect,
    report_unwatched,
)
from lmres.adapters.runtime.import_watch import when_imported
from lmres.adapters.runtime.log_output import say

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from types import ModuleType


def attach_worker(numbers: str) -> None:
    """Attach. ``numbers``: the descriptors from the agent. Everything that waits in here has a time limit."""
    try:
        attach(numbers)
    except Exception as error:
        _report_failure(error)


def attach(numbers: str) -> None:
    """Connect to the agent and install everything that works in this process. Raises as ``connect`` does."""
    session = connect(numbers)
    if session is None:
        return
    hook = crash.install(session)
    session.send(b'{"kind": "attached", "python": "%d.%d.%d", "pid": %d}' % (*sys.version_info[:3], os.getpid()))
    # These are only for this process, not for its children.
    state, watch = os.environ.pop(CHECKPOINT_VARIABLE, None), os.environ.pop(WATCH_VARIABLE, None)
    replica = os.environ.pop(REPLICA_VARIABLE, None)

    def with_torch(_: ModuleType) -> None:
        """Install the rest before the program's code runs."""
        try:
            from lmres.adapters.runtime import gloo_threads

            gloo_threads.install()
            counter = steps.install(session, hook.renew)
            if replica is not None:
                from pkgutil import resolve_name

                function, _space, settings = replica.partition(" ")
                session.named_modules.append(function.partition(":")[0])
                resolve_name(function)(settings, state, session, counter)
            elif state is not None:
                protect.attach(state, session, counter)
            if watch is not None:
                _watch(session)  # last, so that it records the program's calls and not the skipped steps
        except Exception as error:
            _report_failure(error, session, is_replica=replica is not None)

    when_imported("torch", with_torch, "the program runs without protection")
    session.environment = dict(os.environ)


def _watch(session: WorkerSession) -> None:
    """Start recording the worker's progress. If it fails, training continues without it."""
    try:
        from lmres.adapters.watch.install import build

        build(session)
    except Exception as error:
        from lmres.system.torch_names import lack_of_torch

        report_unwatched(session, lack_of_torch(error) or str(error) or repr(error))


def _report_failure(error: Exception, session: WorkerSession | None = None, *, is_replica: bool = False) -> None:
    """Print why attaching failed, and end the process if it was to continue from a later step, or with others."""
    from lmres.system.own_failure import as_own
    from lmres.system.torch_names import describe

    step = os.environ.get("LMRES_RESUME_STEP", "0")
    if step == "0" and not is_replica:
        say(f"lmres: the program runs without protection, because attaching failed: {describe(error)}")
        return
    if is_replica and session is not None:  # no level is left, so the run's exit code must say whose failure it is
        ours = as_own(error)
        protect.end_worker(session, f"lmres.errors.{type(ours).__name__}", str(ours))
    say(f"lmres: the program cannot continue from step {step}, because attaching failed: {describe(error)}")
    os._exit(1)
