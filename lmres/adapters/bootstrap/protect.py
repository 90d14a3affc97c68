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
    report, resume_step = Reporter(session), 0

    def fail(error: Exception) -> None:
        may_be_helper = session.may_be_helper and not session.attachment.engine.attempts
        advice = f". If {sys.argv[0]} does not train, start it with LMRES_ATTACH=0" if may_be_helper else ""
        end_worker(session, f"lmres.errors.{type(error).__name__}", f"{error}{advice}")

    def stop_protection() -> None:
        counter.count()
        report.off(
            "the same failure occurred repeatedly, so the program runs without protection until its next restart"
        )

    try:
        settings = ResumeSettings.decode(text)
        resume_step = settings.resume_step
        if settings.is_managed:
            session.keep_for_manager((settings, counter))
            return
        from lmres.adapters.bootstrap.assemble import build

        vault, restored = open_vault(settings, int(os.environ["RANK"]), report)
        aside = stop_protection if settings.hands_off else None
        session.protect_with(build(settings, vault, restored, report, counter.reached, on_failure=fail, on_aside=aside))
        counter.follow(resume_step)
    except Exception as error:
        reason, name = lack_of_torch(error) or str(error) or repr(error), type(error).__name__
        if resume_step:
            name = name if name in ("ResumeError", "StateError", "ReshardRefused") else "VaultError"
            end_worker(session, f"lmres.errors.{name}", reason)
        report.off(reason)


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
