"""Build the attachment for the policy's mode of resuming, before the program runs."""

import os
from collections.abc import Callable
from dataclasses import replace
from pkgutil import resolve_name

from lmres.adapters.attachment import Attachment, Failure, WorkerContext
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.own_checkpoints import WorkerCheckpoints
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.gemini.client.worker import WorkerVault
from lmres.link.attachments import ATTACHMENTS
from lmres.link.environment import REHEARSAL_VARIABLE
from lmres.link.settings import ResumeSettings


def build(
    settings: ResumeSettings,
    vault: WorkerVault,
    restored: RestoredSnapshot | None,
    reporter: Reporter,
    on_step: Callable[[int], None],
    *,
    on_failure: Callable[[Failure], None],
    on_protection_stopped: Callable[[], None] | None = None,
    before_fault_exit: Callable[[], None] = lambda: None,
) -> Attachment:
    """Create and connect the components that protect this worker, and install their patches.

    Args:
        settings: How this worker takes snapshots, and from which step it resumes.
        vault: The connection to this node's vault.
        restored: The snapshot to resume from, or None to start from the beginning.
        reporter: Sends status messages to the agent.
        on_step: Called with the number of each completed step.
        on_failure: Called with the reason if the resume fails. The process ends if it returns or raises.
        on_protection_stopped: If given, protection ends once the resume has passed its checks, and this function is
            called.
        before_fault_exit: Called before the worker exits because of a numerical fault.

    Raises:
        StateError: The snapshot is damaged.
        ReshardRefused: The snapshot cannot be resharded for this world size.
    """

    def fail(error: Failure) -> None:
        try:
            on_failure(error)
        finally:  # the program could catch an exception, and train on
            os._exit(1)

    def after_last_protected_step(step: int) -> None:
        on_step(step)
        if on_protection_stopped is not None and not attachment.engine.gate.is_closed:
            attachment.engine.protection.disable_at_next_forward(on_protection_stopped)

    own_checkpoints = WorkerCheckpoints(settings, reporter.report_note)
    context = WorkerContext(
        settings=own_checkpoints.settings,
        own_checkpoints=own_checkpoints,
        vault=vault,
        reporter=reporter,
        resume_step=settings.resume_step if restored is not None else 0,
        on_step=on_step if on_protection_stopped is None or restored is None else after_last_protected_step,
        on_failure=fail,
        before_fault_exit=before_fault_exit,
    )
    if rehearsal_folder := os.environ.get(REHEARSAL_VARIABLE):
        from lmres.adapters.rehearsal.probe import Probe

        context = replace(context, on_protect=Probe(rehearsal_folder).connect)
    attachment: Attachment = resolve_name(ATTACHMENTS[settings.resume])(context)
    if restored is not None:
        attachment.resume(restored)
    attachment.install_adapters()
    return attachment
