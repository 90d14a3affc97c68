"""Install the parts of lmres in an attached worker, when it has imported torch and before its program goes on."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pkgutil import resolve_name

from torch.nn.modules.module import register_module_parameter_registration_hook

from lmres.adapters.bootstrap import last_words, protect
from lmres.adapters.bootstrap.crash import CrashHook
from lmres.adapters.interpose import patches
from lmres.adapters.runtime import build_locks, compiled, gloo_threads, signals, start_parts, steps
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.link.files import MADE
from lmres.link.messages import AbortBuffer, LogLine, ModelBuilt, WatchStatus
from lmres.system.log_output import say, speak_through
from lmres.system.torch_names import lack_of_torch


def install(session: WorkerSession, hook: CrashHook, state: str | None, watch: str | None, replica: str | None) -> None:
    """Install what the agent has asked for.

    Args:
        session: the connection to the agent.
        hook: is renewed after each step.
        state: the value of ``CHECKPOINT_VARIABLE``, if it is set.
        watch: the value of ``WATCH_VARIABLE``, if it is set.
        replica: the value of ``REPLICA_VARIABLE``, if it is set.
    """
    if session.may_be_helper:
        _report_model(session)
    if "LMRES_NODE_ID" in session.environment:  # the agent of a node has a log
        speak_through(lambda text, level: session.send(LogLine(text, level)))
    after_steps: list[Callable[[], None]] = []
    if session.environment.get("LMRES_GENERATION", "1") != "1":
        after_steps.append(start_parts.StartParts(session).at_step)
    if (folder := session.environment.get("LMRES_STATE_DIR")) and os.path.isdir(f"{folder}/{MADE}"):  # noqa: PTH112
        after_steps.append(compiled.CompiledBundles(session, folder).at_step)

    def each_step() -> None:
        session.may_be_helper = False
        hook.renew()
        if session.signals is not None:
            session.signals.at_step()
        patches.end_set_up()
        for call in after_steps:
            call()

    gloo_threads.install()
    build_locks.install()
    session.signals = signals.install(session)
    _keep_last_words(session)
    counter = steps.install(session, each_step)
    if replica is not None:
        function, _space, settings = replica.partition(" ")
        session.named_modules.append(function.partition(":")[0])
        resolve_name(function)(settings, state, session, counter)
    elif state is not None:
        protect.attach(state, session, counter)
    if watch is not None:
        _watch(session)  # last, so that it records the program's calls and not ours


def _report_model(session: WorkerSession) -> None:
    """Report the first parameter of a model. From then on the agent names this process as the one that trains."""
    unsent = [ModelBuilt()]

    def registered(*_: object) -> None:
        if unsent:
            session.send(unsent.pop())

    register_module_parameter_registration_hook(registered)


def _keep_last_words(session: WorkerSession) -> None:
    """Let the agent read why this process aborts, if torch is built for GPUs."""
    version = sys.modules.get("torch.version")
    if getattr(version, "cuda", None) or getattr(version, "hip", None):
        try:
            session.send(AbortBuffer(last_words.install()))
        except OSError as error:
            say(f"lmres: if this worker aborts, its message is not known to the agent: {error}")


def _watch(session: WorkerSession) -> None:
    """Start recording the worker's progress. If it fails, training continues without it."""
    try:
        from lmres.adapters.watch.install import build

        build(session)
    except Exception as error:
        session.send(WatchStatus(armed=False, reason=lack_of_torch(error) or str(error) or repr(error)))
