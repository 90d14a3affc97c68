"""Attach this worker to its agent. If attaching fails, the program must not fail because of it.

At step 0 the program then runs without protection. From a later step it would silently start again from the beginning.
So the process ends instead, and the next plan lets the program start from its own checkpoint.

The worker itself connects when its interpreter starts, so that even a failed import is reported. But it may be only a
launcher. So each process asks the agent when it imports torch (``rendezvous.workers.wrapped`` has the rules), and until
then it leaves the variables of lmres to its children.
"""

from __future__ import annotations

import os
import sys

from lmres.adapters.bootstrap import crash, exit_note
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.runtime.agent_link import WorkerSession, ask_agent, connect
from lmres.link.environment import (
    CHECKPOINT_VARIABLE,
    LINK_VARIABLE,
    ONPATH,
    PTH_VARIABLE,
    REPLICA_VARIABLE,
    WATCH_VARIABLE,
)
from lmres.system.log_output import say

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import MutableMapping
    from types import ModuleType

ATTACH_VARIABLE = "LMRES_ATTACH"
"""Set by the user for one process: 0 if it does not train, 1 if it does."""


def attach_worker(numbers: str | None) -> None:
    """Attach. ``numbers``: the descriptors from the agent; None in a process below a wrapper. Everything that waits in
    here has a time limit."""
    try:
        attach(numbers)
    except Exception as error:
        _report_failure(error)


def attach(numbers: str | None) -> None:
    """Connect to the agent, and install the rest when torch is imported. Raises as ``connect`` does."""
    own = _connect(numbers) if numbers is not None else None
    pid, given = os.getpid(), os.environ.pop(ATTACH_VARIABLE, None)
    if (own is None and LINK_VARIABLE not in os.environ) or _is_of_multiprocessing():
        return
    # The program may change its environment before it imports torch.
    link, state, watch, replica = map(
        os.environ.get, (LINK_VARIABLE, CHECKPOINT_VARIABLE, WATCH_VARIABLE, REPLICA_VARIABLE)
    )
    if own is not None:
        own[0].environment = dict(os.environ)

    def with_torch(_: ModuleType) -> None:
        """Install the rest before the program's code runs."""
        if os.getpid() != pid or not _may_train(os.environ.pop(ATTACH_VARIABLE, given), is_worker=own is not None):
            return
        connected = own
        try:
            connected = _claim(link, own) if link is not None else own
            _hide(os.environ)
            if connected is not None:
                _hide(connected[0].environment)
                from lmres.adapters.bootstrap.install import install

                install(*connected, state, watch, replica)
        except Exception as error:
            _report_failure(error, connected[0] if connected is not None else None, is_replica=replica is not None)

    when_imported("torch", with_torch, "the program runs without protection")


def _connect(numbers: str) -> tuple[WorkerSession, crash.CrashHook] | None:
    session = connect(numbers)
    if session is None:
        return None
    hook = crash.install(session)
    session.send_line(b'{"kind": "attached"}\n')  # ``messages.Attached``, whose module would be slow to import
    return session, hook


def _is_of_multiprocessing() -> bool:
    """Return whether ``multiprocessing`` has started this interpreter, for example for a data loader."""
    return any(argument.startswith("from multiprocessing.") for argument in sys.orig_argv)


def _may_train(given: str | None, *, is_worker: bool) -> bool:
    if given in ("0", "1"):
        return given == "1"
    if given:
        say(f"lmres: {ATTACH_VARIABLE} is ignored: found {given!r}, expected 0 or 1")
    if is_worker:
        return True
    from lmres.adapters.bootstrap.helpers import is_helper

    return not is_helper()


def _claim(
    link: str, own: tuple[WorkerSession, crash.CrashHook] | None
) -> tuple[WorkerSession, crash.CrashHook] | None:
    """Ask to be the attached process. Return its session, or None if another process has that place."""
    try:
        descriptors = ask_agent(link)
    except ConnectionRefusedError:  # a job that has only inherited the variables, as from sbatch, is not of this run
        return own
    except OSError:
        if own is None:
            raise
        return own  # for example in a network namespace of its own; it has its descriptors already
    if own is not None or not descriptors:
        for descriptor in descriptors:
            os.close(descriptor)
        return own if descriptors else None
    channel, page, *note = descriptors
    if note:  # else this is the worker itself, after an exec
        exit_note.install(note[0])
    connected = _connect(f"{channel},{page}")
    if connected is not None and note:
        connected[0].may_be_helper = True
    return connected


def _hide(env: MutableMapping[str, str]) -> None:
    """Remove what would make a child attach."""
    for name in (LINK_VARIABLE, PTH_VARIABLE, CHECKPOINT_VARIABLE, WATCH_VARIABLE, REPLICA_VARIABLE):
        env.pop(name, None)
    entries = env.get("PYTHONPATH", "").split(os.pathsep)
    if entries == [ONPATH]:
        del env["PYTHONPATH"]
    elif ONPATH in entries:
        env["PYTHONPATH"] = os.pathsep.join(entry for entry in entries if entry != ONPATH)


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
        crash.end_worker(session, f"lmres.errors.{type(ours).__name__}", str(ours))
    say(f"lmres: the program cannot continue from step {step}, because attaching failed: {describe(error)}")
    os._exit(1)
