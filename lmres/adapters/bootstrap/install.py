"""Install the components of lmres in an attached worker, right after it has imported torch."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterator
from pkgutil import resolve_name
from typing import TYPE_CHECKING

from torch.nn.modules.module import register_module_parameter_registration_hook

from lmres.adapters.bootstrap import crash, exit_capture
from lmres.adapters.code import install as pinned_code
from lmres.adapters.interpose import compiler, patches
from lmres.adapters.runtime import (
    build_locks,
    compile_cache,
    file_store,
    forkserver,
    gloo_threads,
    group_store,
    master_port,
    peer_errors,
    signals,
    startup_profiler,
    steps,
)
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.runtime.steps import StepCounter
from lmres.errors import ResumeError, StateError
from lmres.link.attachments import ATTACHMENTS
from lmres.link.environment import ALONE_VARIABLE, is_declared_mode
from lmres.link.files import LOCAL_BUNDLES_DIR
from lmres.link.messages import AbortBuffer, LogLine, ModelBuilt, WatchStatus
from lmres.link.page import EVENT, EVENT_OFFSET
from lmres.link.settings import ResumeSettings, WatchSettings
from lmres.system import python_support
from lmres.system.log_output import set_agent_log_sink, write_log_line
from lmres.system.torch_support import missing_torch_api_message

if TYPE_CHECKING:  # at runtime, the import is deferred to where a failure can be reported
    from lmres.gemini.client.mapped import RestoredSnapshot
    from lmres.gemini.client.worker import WorkerVault

RESTORE_TIMEOUT_S = 600.0
"""How long a restore may go without progress in the vault before it fails."""
START_TIMEOUT_S = RESTORE_TIMEOUT_S + 60
"""The same for all that lmres does for a resume before the program runs. The vault's timeout comes first."""
_WATCH_TICK_S = 0.5


def install(
    session: WorkerSession, checkpoint_config: str | None, watch_config: str | None, replica_config: str | None
) -> None:
    """Install the runtime patches and the features that the agent has enabled for this worker.

    Args:
        session: The worker's connection to its agent.
        checkpoint_config: The encoded ``ResumeSettings`` from ``CHECKPOINT_VARIABLE``, or None to take no snapshots.
        watch_config: The encoded ``WatchSettings`` from ``WATCH_VARIABLE``, or None to record no progress.
        replica_config: In quorum mode, the value of ``REPLICA_VARIABLE``: a ``module:function`` entry point, a space,
            and the entry point's settings. None otherwise.
    """
    if session.may_be_helper:
        _report_first_model(session)
    if "LMRES_NODE_ID" in session.environment:  # only a node's agent keeps a log
        set_agent_log_sink(lambda text, level: session.send(LogLine(text, level)))

    on_step = _make_step_callback(session)
    if not is_declared_mode(checkpoint_config):
        _warn_about_python(session)
    compiler.exclude_from_compilation()
    gloo_threads.install()
    group_store.install(session.environment)
    master_port.install(session.environment)
    if replica_config is None:  # each replica counts its own generations, and the others must not wait for it
        file_store.install(session.environment)
        peer_errors.install(session)
    build_locks.install()
    if threading.current_thread() is threading.main_thread():  # only the main thread may set signal handlers
        session.set_signals(signals.SignalDeferrer(session))
        forkserver.install()

    _capture_abort_message(session)

    counter = steps.StepCounter(session, on_step)
    counter.install()
    if replica_config is not None:
        entry_point, _, settings = replica_config.partition(" ")
        module_name, _, _ = entry_point.partition(":")
        session.requested_modules.append(module_name)
        resolve_name(entry_point)(settings, checkpoint_config, session, counter)
    elif checkpoint_config is not None:
        session.requested_modules.append("torch._dynamo")  # the first replay imports it, if no optimizer has
        with _limiting_resume_start(session):
            _start_protection(checkpoint_config, session, counter)
    if session.attachment is None:
        counter.wrap_optimizers()

    if watch_config is not None:  # installed last, so that it records the program's calls and not those of lmres
        try:
            from lmres.adapters.detectors.watch.install import build

            session.set_watch(*build(session, WatchSettings.decode(watch_config)))
        except Exception as error:  # training continues without progress recording
            session.send(WatchStatus(armed=False, reason=_failure_reason(error)))


def _make_step_callback(session: WorkerSession) -> Callable[[int], None]:
    """Build the function that passes each completed step to the components of the worker."""
    after_first_step: list[Callable[[], None]] = [pinned_code.on_step]
    if session.environment.get("LMRES_GENERATION", "1") != "1":
        after_first_step.append(startup_profiler.StartupProfiler(session).on_step)
    state_dir = session.environment.get("LMRES_STATE_DIR")
    bundler = None
    if state_dir and os.path.isdir(f"{state_dir}/{LOCAL_BUNDLES_DIR}"):  # noqa: PTH112
        bundler = compile_cache.CompileCacheBundler(session, state_dir)

    def on_step(step: int) -> None:
        if sys.excepthook is not crash.installed_hook:
            crash.install(session)
        session.may_be_helper = False
        if session.signals is not None:
            session.signals.on_step()
        if session.sampler is not None:
            session.sampler.on_step(step)
        if patches.setup_only_patches:
            patches.remove_setup_patches()
        while after_first_step:
            after_first_step.pop(0)()
        if bundler is not None and bundler.has_compiled:
            bundler.on_step()

    return on_step


def _warn_about_python(session: WorkerSession) -> None:
    """Warn once per node if this Python version is not fully supported."""
    is_first_start = session.environment.get("LMRES_GENERATION", "1") == "1"
    if is_first_start and session.environment.get("LOCAL_RANK", "0") == "0":
        problem = python_support.unsupported_reason()
        if problem:
            write_log_line(f"lmres: {problem}")


def _capture_abort_message(session: WorkerSession) -> None:
    """With a GPU build of torch, let the agent read what native code prints before it aborts."""
    torch_version = sys.modules.get("torch.version")
    if getattr(torch_version, "cuda", None) or getattr(torch_version, "hip", None):
        try:
            session.send(AbortBuffer(exit_capture.capture_native_stderr()))
        except OSError as error:
            write_log_line(
                f"lmres: failed to capture native stderr output: {error}. Training continues,"
                " but if this worker aborts, the failure report may lack its error message"
            )


def _failure_reason(error: Exception) -> str:
    return missing_torch_api_message(error) or str(error) or repr(error)


def _report_first_model(session: WorkerSession) -> None:
    """Notify the agent when the first module parameter is registered, which marks this as the training process."""
    unsent = [ModelBuilt()]

    def on_parameter_registered(*_: object) -> None:
        if unsent:
            session.send(unsent.pop())

    register_module_parameter_registration_hook(on_parameter_registered)


@contextlib.contextmanager
def _limiting_resume_start(session: WorkerSession) -> Iterator[None]:
    """Fail a resume whose start makes no progress. The agent detects hangs only once ``install`` has returned."""
    resume_step = session.environment.get("LMRES_RESUME_STEP", "0")
    if resume_step == "0":
        yield
        return
    has_ended = threading.Event()

    def watch() -> None:
        last_event = None
        quiet_s = 0.0  # counted in ticks, so that a suspension does not count
        while not has_ended.wait(_WATCH_TICK_S):
            event = EVENT.unpack_from(session.page, EVENT_OFFSET)
            quiet_s = quiet_s + _WATCH_TICK_S if event == last_event else 0.0
            last_event = event
            if quiet_s > START_TIMEOUT_S:
                message = f"lmres made no progress for {START_TIMEOUT_S:g} s while it opened step {resume_step}"
                crash.fail_worker(session, "lmres.errors.ResumeError", message, "internal")

    thread = threading.Thread(target=watch, name="lmres-start", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def _start_protection(encoded_settings: str, session: WorkerSession, counter: StepCounter) -> None:
    """Connect to the vault, and install the components that take and restore snapshots.

    Errors are reported instead of raised. At step 0, the program then runs without protection. A worker that has to
    resume from a later step would silently start over, so it fails like a crashed worker.
    """
    reporter = Reporter(session)
    resume_step = int(session.environment.get("LMRES_RESUME_STEP", "0"))  # until the settings are decoded

    def fail(error: Exception) -> None:
        has_stepped = session.attachment is not None and session.attachment.engine.attempts
        if session.may_be_helper and not has_stepped:
            advice = f". If {sys.argv[0]} does not train, start it with LMRES_ATTACH=0"
        else:
            advice = ""
        hint = error.hint if isinstance(error, ResumeError) else ""
        crash.fail_worker(session, f"lmres.errors.{type(error).__name__}", f"{error}{advice}", hint)

    def stop_protection() -> None:
        counter.use_optimizer_count()
        reporter.report_protection_off(
            "the same failure occurred repeatedly, so the program runs without protection until its next restart"
        )

    try:
        settings = ResumeSettings.decode(encoded_settings)
        resume_step = settings.resume_step
        if settings.is_managed:
            session.set_manager_handoff((settings, counter))
            return
        from lmres.adapters.bootstrap.assemble import build

        session.requested_modules.append(ATTACHMENTS[settings.resume].partition(":")[0])
        if ALONE_VARIABLE in os.environ:
            rank = os.environ.get("RANK", "0")
        else:
            rank = os.environ["RANK"]
        vault, restored = open_vault(settings, int(rank), reporter, local_part_first=True)
        on_protection_stopped = stop_protection if settings.hands_off else None
        session.set_attachment(
            build(
                settings,
                vault,
                restored,
                reporter,
                counter.advance_to,
                on_failure=fail,
                on_protection_stopped=on_protection_stopped,
            )
        )
        counter.use_external_count(resume_step)
    except Exception as error:
        reason = _failure_reason(error)
        if resume_step:
            type_name = type(error).__name__
            if type_name not in ("ResumeError", "StateError", "ReshardRefused"):
                type_name = "VaultError"
            crash.fail_worker(session, f"lmres.errors.{type_name}", reason)
        reporter.report_protection_off(reason)


def open_vault(
    settings: ResumeSettings, rank: int, reporter: Reporter, *, local_part_first: bool = False
) -> tuple[WorkerVault, RestoredSnapshot | None]:
    """Connect to this node's vault and fetch the snapshot to resume from.

    Args:
        settings: The vault's address and the step to restore.
        rank: The rank whose snapshots this worker reads and writes.
        reporter: Marks progress while the worker waits for the snapshot.
        local_part_first: Return as soon as the rank-local part is available. See ``WorkerVault.await_restore``.

    Returns:
        The connection and the snapshot. The snapshot is None if the worker starts at step 0.

    Raises:
        VaultError: The vault is unreachable or makes no progress.
        StateError: The vault cannot provide the planned step.
    """
    from lmres.gemini.client.worker import WorkerVault

    vault = WorkerVault.connect(settings.vault, rank=rank, generation=settings.generation, run_id=settings.run_id)
    if not settings.resume_step:
        return vault, None

    restored = vault.await_restore(RESTORE_TIMEOUT_S, reporter.mark_progress, own_first=local_part_first)
    if restored is None or restored.step != settings.resume_step:
        available = f"step {restored.step}" if restored is not None else "no state"
        raise StateError(f"the vault has {available} for rank {rank}, but the plan needs step {settings.resume_step}")
    return vault, restored
