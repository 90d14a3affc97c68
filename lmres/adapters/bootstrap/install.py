"""Install the parts of lmres in an attached worker, when it has imported torch and before its program goes on."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from pkgutil import resolve_name
from typing import TYPE_CHECKING

from torch.nn.modules.module import register_module_parameter_registration_hook

from lmres.adapters.bootstrap import crash, last_words
from lmres.adapters.interpose import compiler, patches
from lmres.adapters.runtime import (
    build_locks,
    compiled,
    file_store,
    gloo_threads,
    group_store,
    master_port,
    signals,
    start_parts,
    steps,
)
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.runtime.steps import StepCounter
from lmres.errors import StateError
from lmres.link.environment import ALONE_VARIABLE
from lmres.link.files import MADE
from lmres.link.messages import AbortBuffer, LogLine, ModelBuilt, WatchStatus
from lmres.link.settings import ResumeSettings
from lmres.system import python_support
from lmres.system.log_output import say, speak_through
from lmres.system.torch_names import lack_of_torch

if TYPE_CHECKING:  # imported where a failure can be reported
    from lmres.gemini.client.mapped import Restored
    from lmres.gemini.client.worker import WorkerVault

RESTORE_S = 600.0
"""How long the vault may make no progress with the state to restore."""


def install(session: WorkerSession, state: str | None, watch: str | None, replica: str | None) -> None:
    """Install what the agent has asked for in ``CHECKPOINT_VARIABLE``, ``WATCH_VARIABLE`` and ``REPLICA_VARIABLE``."""
    if session.may_be_helper:
        _report_model(session)
    if "LMRES_NODE_ID" in session.environment:  # the agent of a node has a log
        speak_through(lambda text, level: session.send(LogLine(text, level)))

    step_callbacks: list[Callable[[], None]] = []
    if session.environment.get("LMRES_GENERATION", "1") != "1":
        step_callbacks.append(start_parts.StartParts(session).at_step)
    state_dir = session.environment.get("LMRES_STATE_DIR")
    if state_dir and os.path.isdir(f"{state_dir}/{MADE}"):  # noqa: PTH112
        step_callbacks.append(compiled.CompiledBundles(session, state_dir).at_step)

    def on_step() -> None:
        crash.install(session)
        session.note_step()
        patches.end_set_up()
        for callback in step_callbacks:
            callback()

    _warn_about_python(session)
    compiler.hide_package()
    gloo_threads.install()
    group_store.install(session.environment)
    master_port.install(session.environment)
    if replica is None:  # each replica counts its own generations
        file_store.install(session.environment)
    build_locks.install()
    if threading.current_thread() is threading.main_thread():  # only that may set handlers
        session.hold_signals_with(signals.Signals(session))

    _capture_abort_message(session)

    counter = steps.StepCounter(session, on_step)
    counter.install()
    if replica is not None:
        entry_point, _, settings = replica.partition(" ")
        module_name, _, _ = entry_point.partition(":")
        session.named_modules.append(module_name)
        resolve_name(entry_point)(settings, state, session, counter)
    elif state is not None:
        session.named_modules.append("torch._dynamo")  # the first replay imports it, if no optimizer has
        _protect(state, session, counter)

    if watch is not None:  # last, so that it records the program's calls and not ours
        try:
            from lmres.adapters.watch.install import build

            session.watch_with(build(session))
        except Exception as error:  # training continues without it
            session.send(WatchStatus(armed=False, reason=_failure_reason(error)))


def _warn_about_python(session: WorkerSession) -> None:
    """Warn once per node if this Python version is not fully supported."""
    is_first_start = session.environment.get("LMRES_GENERATION", "1") == "1"
    if is_first_start and session.environment.get("LOCAL_RANK", "0") == "0":
        problem = python_support.problem()
        if problem:
            say(f"lmres: {problem}")


def _capture_abort_message(session: WorkerSession) -> None:
    """With a GPU build of torch, let the agent read what native code prints before it aborts."""
    torch_version = sys.modules.get("torch.version")
    if getattr(torch_version, "cuda", None) or getattr(torch_version, "hip", None):
        try:
            session.send(AbortBuffer(last_words.keep_stderr()))
        except OSError as error:
            say(
                f"lmres: failed to capture native stderr output: {error}. Training continues,"
                " but if this worker aborts, the failure report may lack its error message"
            )


def _failure_reason(error: Exception) -> str:
    return lack_of_torch(error) or str(error) or repr(error)


def _report_model(session: WorkerSession) -> None:
    """Report the first parameter of a model. From then on the agent names this process as the one that trains."""
    unsent = [ModelBuilt()]

    def on_parameter_registered(*_: object) -> None:
        if unsent:
            session.send(unsent.pop())

    register_module_parameter_registration_hook(on_parameter_registered)


def _protect(text: str, session: WorkerSession, counter: StepCounter) -> None:
    """Attach to the vault. Does not raise: at step 0 the program can run without protection. A worker that must
    continue from a later step would silently start again, so it reports the reason and waits like a crashed worker."""
    reporter = Reporter(session)
    resume_step = 0

    def fail(error: Exception) -> None:
        may_be_helper = session.may_be_helper and not session.attachment.engine.attempts
        if may_be_helper:
            advice = f". If {sys.argv[0]} does not train, start it with LMRES_ATTACH=0"
        else:
            advice = ""
        crash.end_worker(session, f"lmres.errors.{type(error).__name__}", f"{error}{advice}")

    def stop_protection() -> None:
        counter.count()
        reporter.off(
            "the same failure occurred repeatedly, so the program runs without protection until its next restart"
        )

    try:
        settings = ResumeSettings.decode(text)
        resume_step = settings.resume_step
        if settings.is_managed:
            session.keep_for_manager((settings, counter))
            return
        from lmres.adapters.bootstrap.assemble import build

        if ALONE_VARIABLE in os.environ:
            rank = os.environ.get("RANK", "0")
        else:
            rank = os.environ["RANK"]
        vault, restored = open_vault(settings, int(rank), reporter, own_first=True)
        on_protection_stopped = stop_protection if settings.hands_off else None
        session.protect_with(
            build(settings, vault, restored, reporter, counter.reached, on_failure=fail, on_aside=on_protection_stopped)
        )
        counter.follow(resume_step)
    except Exception as error:
        reason = _failure_reason(error)
        if resume_step:
            type_name = type(error).__name__
            if type_name not in ("ResumeError", "StateError", "ReshardRefused"):
                type_name = "VaultError"
            crash.end_worker(session, f"lmres.errors.{type_name}", reason)
        reporter.off(reason)


def open_vault(
    settings: ResumeSettings, rank: int, reporter: Reporter, *, own_first: bool = False
) -> tuple[WorkerVault, Restored | None]:
    """Return the connection to the vault, and the state that this worker start restores, None if there is none. Raises
    VaultError and StateError. ``own_first``: see ``WorkerVault.await_restore``."""
    from lmres.gemini.client.worker import WorkerVault

    vault = WorkerVault.connect(settings.vault, rank=rank, generation=settings.generation, run_id=settings.run_id)
    if not settings.resume_step:
        return vault, None

    restored = vault.await_restore(RESTORE_S, reporter.alive, own_first=own_first)
    if restored is None or restored.step != settings.resume_step:
        available = f"step {restored.step}" if restored is not None else "no state"
        raise StateError(f"the vault has {available} for rank {rank}, but the plan needs step {settings.resume_step}")
    return vault, restored
