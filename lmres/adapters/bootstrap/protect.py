"""Protect the training state: attach to the vault as soon as torch is imported, before the program's code runs.

If this fails in a worker that starts at step 0, the program runs without protection. A worker that must continue from a
later step would silently start again at step 0. So it reports the reason instead, and waits for the plan like a crashed
worker.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

from lmres.adapters.bootstrap.crash import end_worker
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.runtime.steps import StepCounter
from lmres.errors import StateError
from lmres.link.settings import ResumeSettings
from lmres.system.torch_names import lack_of_torch

if TYPE_CHECKING:  # imported where a failure can be reported
    from lmres.gemini.client.mapped import Restored
    from lmres.gemini.client.worker import WorkerVault

RESTORE_S = 600.0
"""How long the vault may make no progress with the state to restore."""


def attach(text: str, session: WorkerSession, counter: StepCounter) -> None:
    """Attach to the vault. ``text``: the value of ``CHECKPOINT_VARIABLE``. Does not raise."""

    reporter = Reporter(session)
    resume_step = 0
    try:
        settings = ResumeSettings.decode(text)
        resume_step = settings.resume_step
        if settings.is_managed:
            session.managed = settings, counter
        else:
            _build(settings, session, counter, reporter)
    except Exception as error:
        reason = lack_of_torch(error) or str(error) or repr(error)
        if resume_step:
            end_worker(session, f"lmres.errors.{_error_name(error)}", reason)
        reporter.off(reason)


def _error_name(error: BaseException) -> str:
    name = type(error).__name__
    return name if name in ("ResumeError", "StateError", "ReshardRefused") else "VaultError"


def _build(settings: ResumeSettings, session: WorkerSession, counter: StepCounter, reporter: Reporter) -> None:
    from lmres.adapters.bootstrap.assemble import build

    def on_failure(error: Exception) -> None:
        may_be_helper = session.may_be_helper and not session.attachment.engine.attempts
        advice = f". If {sys.argv[0]} does not train, start it with LMRES_ATTACH=0" if may_be_helper else ""
        end_worker(session, f"lmres.errors.{type(error).__name__}", f"{error}{advice}")

    vault, restored = open_vault(settings, int(os.environ["RANK"]), reporter)
    session.attachment = build(
        settings,
        vault,
        restored,
        reporter,
        counter.reached,
        on_failure=on_failure,
        on_aside=(lambda: _stop_protection(counter, reporter)) if settings.hands_off else None,
    )
    counter.follow(settings.resume_step)


def open_vault(settings: ResumeSettings, rank: int, reporter: Reporter) -> tuple[WorkerVault, Restored | None]:
    """Return the connection to the vault, and the state that this worker start restores, None if there is none. Raises
    VaultError and StateError."""
    from lmres.gemini.client.worker import WorkerVault

    vault = WorkerVault.connect(settings.vault, rank=rank, generation=settings.generation, run_id=settings.run_id)
    restored = vault.await_restore(RESTORE_S, reporter.alive) if settings.resume_step else None
    if settings.resume_step and (restored is None or restored.step != settings.resume_step):
        available = f"step {restored.step}" if restored is not None else "no state"
        raise StateError(f"the vault has {available} for rank {rank}, but the plan needs step {settings.resume_step}")
    return vault, restored


def _stop_protection(counter: StepCounter, reporter: Reporter) -> None:
    counter.count()
    reporter.off("the same failure occurred repeatedly, so the program runs without protection until its next restart")
