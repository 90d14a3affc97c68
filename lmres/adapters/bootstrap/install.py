"""Install the parts of lmres in an attached worker, when it has imported torch and before its program goes on."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from pkgutil import resolve_name

from torch.nn.modules.module import register_module_parameter_registration_hook

from lmres.adapters.bootstrap import crash, last_words, protect
from lmres.adapters.interpose import patches
from lmres.adapters.runtime import build_locks, compiled, gloo_threads, signals, start_parts, steps
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.link.files import MADE
from lmres.link.messages import AbortBuffer, LogLine, ModelBuilt, WatchStatus
from lmres.system.log_output import say, speak_through
from lmres.system.torch_names import lack_of_torch


def install(session: WorkerSession, state: str | None, watch: str | None, replica: str | None) -> None:
    """Install what the agent has asked for in ``CHECKPOINT_VARIABLE``, ``WATCH_VARIABLE`` and ``REPLICA_VARIABLE``."""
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
        crash.install(session)
        session.note_step()
        patches.end_set_up()
        for call in after_steps:
            call()

    gloo_threads.install()
    build_locks.install()
    if threading.current_thread() is threading.main_thread():  # only that may set handlers
        session.hold_signals_with(signals.Signals(session))
    version = sys.modules.get("torch.version")
    if getattr(version, "cuda", None) or getattr(version, "hip", None):
        try:
            session.send(AbortBuffer(last_words.keep_stderr()))
        except OSError as error:
            say(f"lmres: if this worker aborts, its message is not known to the agent: {error}")
    counter = steps.StepCounter(session, each_step)
    counter.install()
    if replica is not None:
        function, _space, settings = replica.partition(" ")
        session.named_modules.append(function.partition(":")[0])
        resolve_name(function)(settings, state, session, counter)
    elif state is not None:
        protect.attach(state, session, counter)
    if watch is not None:  # last, so that it records the program's calls and not ours
        try:
            from lmres.adapters.watch.install import build

            session.watch_with(build(session))
        except Exception as error:  # training continues without it
            session.send(WatchStatus(armed=False, reason=lack_of_torch(error) or str(error) or repr(error)))


def _report_model(session: WorkerSession) -> None:
    """Report the first parameter of a model. From then on the agent names this process as the one that trains."""
    unsent = [ModelBuilt()]

    def registered(*_: object) -> None:
        if unsent:
            session.send(unsent.pop())

    register_module_parameter_registration_hook(registered)
