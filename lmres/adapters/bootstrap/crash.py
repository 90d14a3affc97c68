"""Report an uncaught exception to the agent before the worker exits.

When a worker exits, its peers soon fail too because their connections break. A failed worker therefore reports to the
agent immediately and then waits for the plan, which keeps its connections open. The exception hook does the following:

1. Report to the agent, with a timeout and before anything that may be slow.
2. Write torchelastic's error file as ``@record`` does, unless the file exists.
3. Run the previous exception hook, which prints the traceback or runs the user's code.
4. Flush the streams, send ``AwaitingRelease``, and wait until the agent releases the process.

The interpreter then exits with its usual exit code. An error in lmres itself (``system.internal_errors``) is reported
and printed as an internal error. ``KeyboardInterrupt`` is not handled here, and ``SystemExit`` never reaches the hook.
If the program replaces the hook, ``install`` wraps the new hook at the next optimizer step.

A process that a wrapper started, and that fails before training begins, may be a helper whose failure the wrapper
expects. Such a process marks its report as early and does not wait.
"""

from __future__ import annotations

import io
import os
import sys
import time

from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.agent_link import WorkerSession, hold_timeout_s
from lmres.system.log_output import write_log_line

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType
    from typing import NoReturn

    from lmres.errors import ErrorHint
    from lmres.link.messages import Crashed

    ExceptHook = Callable[[type[BaseException], BaseException, TracebackType | None], object]

ERROR_FILE_VARIABLE = "TORCHELASTIC_ERROR_FILE"
MAX_MESSAGE_CHARS = 4096
MAX_ERROR_CHARS = 1 << 16
"""Of a longer message, only the start and the end are examined, and written to the error file."""
MAX_CAUSES = 8
MAX_TRACEBACK_LINES = 20
MAX_LINE_CHARS = 512
LOADER_EXIT_S = 2.0
"""How long to wait for the exit of a DataLoader worker whose connection has broken."""
REPORT_TIMEOUT_S = 20
"""How long ``fail_worker`` may take for its report, before the kernel ends the process."""
installed_hook: ExceptHook | None = None


def install(session: WorkerSession) -> None:
    """Wrap ``sys.excepthook`` with the crash handler, unless the handler is already the current hook."""
    global installed_hook
    previous_hook = sys.excepthook
    if previous_hook is installed_hook:
        return

    def excepthook(exc_type: type[BaseException], value: BaseException, trace: TracebackType | None) -> None:
        if session.crashing or not session.owns_page or issubclass(exc_type, (KeyboardInterrupt, SystemExit)):
            previous_hook(exc_type, value, trace)
        else:
            _handle_crash(session, previous_hook, _with_loader_failure(value, trace), trace)

    installed_hook = excepthook
    patches.remove(table.CRASHES)  # only drops the record of the hook that the program replaced
    patches.set_attribute(table.CRASHES, sys, "excepthook", excepthook)


def _with_loader_failure(error: BaseException, trace: TracebackType | None) -> BaseException:
    """Return torch's error about a dead DataLoader worker if that explains ``error``, and otherwise ``error`` itself.

    A killed worker closes its connections before its parent gets SIGCHLD. Torch's handler for that signal raises an
    exception, which would abort the crash report. So the handler is removed.
    """
    signal_handling = sys.modules.get("torch.utils.data._utils.signal_handling")
    if signal_handling is None or not getattr(signal_handling, "_SIGCHLD_handler_set", False):
        return error

    is_connection_error = isinstance(error, (ConnectionError, EOFError))
    try:
        import signal
        import threading
        import traceback

        callers = (frame.f_code.co_name for frame, _ in traceback.walk_tb(trace))
        if is_connection_error and "_try_get_data" in callers:
            time.sleep(LOADER_EXIT_S)  # the handler interrupts this
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    except RuntimeError as loader_error:
        if is_connection_error:
            loader_error.__cause__ = error
            return loader_error.with_traceback(trace)
    return error


def _handle_crash(
    session: WorkerSession, previous_hook: ExceptHook, value: BaseException, trace: TracebackType | None
) -> None:
    """Report an uncaught exception, run the previous hook, and wait until the agent releases the process.

    Args:
        session: The worker's connection to its agent.
        previous_hook: The ``sys.excepthook`` that lmres replaced.
        value: The uncaught exception.
        trace: The exception's traceback.
    """
    import contextlib

    session.mark_crashing()  # prevents reentry if the user's hook calls an earlier lmres hook
    monotonic_ms = time.monotonic_ns() // 1_000_000
    dist = sys.modules.get("torch.distributed")
    is_early = session.may_be_helper and not (dist is not None and dist.is_available() and dist.is_initialized())
    with contextlib.suppress(Exception):
        if session.attachment is not None:
            session.attachment.on_crash(is_program_error=_is_program_error(value))

    error = value
    if isinstance(value, OSError) and value.filename == os.environ.get(ERROR_FILE_VARIABLE, ""):
        error = value.__context__ or value  # torch's ``@record`` raises another exception if its folder was removed
    with contextlib.suppress(Exception):
        from lmres.system.internal_errors import find_internal_error

        internal_error = find_internal_error(error) or _as_resume_failure(session, error)
        if internal_error is not None:
            error = internal_error
            value = internal_error
            trace = None
    with contextlib.suppress(Exception):
        _report_crash(session, error, monotonic_ms, is_early=is_early)
    with contextlib.suppress(Exception):  # the traceback is printed as it is, and ``lmres report`` must filter it
        from lmres.system.credential_marks import write_marks

        write_marks(session.environment["LMRES_STATE_DIR"])

    exit_request = None
    try:
        previous_hook(type(value), value, trace)
    except SystemExit as request:  # the hook chose an exit code
        exit_request = request
    except BaseException as hook_error:  # print it like the interpreter, but now: a waiting process may be killed
        with contextlib.suppress(Exception):
            write_log_line("Error in sys.excepthook:")
            sys.__excepthook__(type(hook_error), hook_error, hook_error.__traceback__)
            write_log_line("\nOriginal exception was:")
            sys.__excepthook__(type(value), value, trace)

    with contextlib.suppress(Exception):
        _flush_buffered_stderr()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    if not is_early:
        session.wait_for_release()
    if exit_request is not None:
        raise exit_request


def _as_resume_failure(session: WorkerSession, error: BaseException) -> Exception | None:
    """Return the error to report instead if ``error`` is attributable to the resume, and None otherwise."""
    from lmres.system.internal_errors import find_resume_error

    if session.attachment is None:
        return None
    engine = session.attachment.engine
    is_internal = type(error).__module__.startswith("lmres.autoresume.resume.")
    if not engine.resume_step or not (is_internal or _is_program_error(error)):
        return None
    failure = find_resume_error(error, engine.resume_step, is_seeking=engine.phase == "seek")
    is_retry = bool(session.attachment.context.settings.failures)
    if failure is not None and is_retry and session.attachment.hashes.retry_hints.is_in_warmup:
        failure.hint = "internal"  # its strategy gets another attempt, without the warm-up
    return failure


def _is_program_error(error: BaseException) -> bool:
    """Return whether an exception originated in the program, rather than in lmres or a lost peer or server."""
    from lmres.scout.evidence import classify_exception, is_outage

    type_name = f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")
    message = _safe_str(error)
    finding = classify_exception(type_name=type_name, message=message)
    is_user_exception = finding.failure_class == "user_exception" and not type_name.startswith("lmres.")
    return is_user_exception and not is_outage(type_name, message)


def _flush_buffered_stderr() -> None:
    """Write out the stderr text that torch's distributed exception hook has buffered.

    Until the first step, the hook installed by ``init_process_group`` wraps the lmres hook and buffers its output. It
    would print the traceback only after the wait, when this process is already being stopped.
    """
    buffer = sys.stderr
    if isinstance(buffer, io.StringIO):
        prefix = f"[rank{os.environ.get('RANK', '0')}]: "
        lines = (prefix + line if line else "" for line in buffer.getvalue().splitlines())
        print(*lines, sep="\n", file=sys.__stderr__, flush=True)
        buffer.seek(0)
        buffer.truncate(0)


def _report_crash(session: WorkerSession, error: BaseException, monotonic_ms: int, *, is_early: bool) -> None:
    """Send a crash report to the agent and write torchelastic's error file.

    The file has the format of ``record_exception``. It is written atomically, because torch fails on a partial file.

    Args:
        session: The worker's connection to its agent.
        error: The exception to report.
        monotonic_ms: The time of the crash on the monotonic clock.
        is_early: Whether the process may be a helper that failed before training. If so, no file is written.
    """
    from lmres.system.credentials import redact

    error_type = type(error)
    error_file = os.environ.get(ERROR_FILE_VARIABLE)
    try:
        import traceback

        traceback_text = redact("".join(map(_abbreviate, traceback.format_exception(error))))
    except Exception as failure:  # the user's __str__ failed, or memory ran out
        traceback_text = f"{error_type.__name__}: (no traceback: {type(failure).__name__})\n"

    type_name = f"{error_type.__module__}.{error_type.__qualname__}"
    error_text = redact(_safe_str(error))
    message = _append_outage_cause(_append_device_error(error_text), error)
    hint: ErrorHint = vars(error).get("hint", "") if type_name == "lmres.errors.ResumeError" else ""
    try:
        session.send(
            build_crash_report(
                session.step, monotonic_ms, type_name, message, traceback_text, is_early=is_early, hint=hint
            )
        )
    finally:
        if error_file and not is_early and not os.path.exists(error_file):  # noqa: PTH110 (a crashing process imports little)
            import json
            from pathlib import Path

            from lmres.system.atomic_files import write_atomically

            extra = {"py_callstack": traceback_text, "timestamp": str(int(time.time()))}
            record = {"message": {"message": f"{error_type.__name__}: {error_text}", "extraInfo": extra}}
            write_atomically(Path(error_file), json.dumps(record).encode(), mode=0o666)


def _append_outage_cause(text: str, error: BaseException) -> str:
    """Append the cause to an error message if the exception chain contains a server or file system outage."""
    from lmres.scout.evidence import is_outage

    cause: BaseException | None = error
    for _ in range(MAX_CAUSES):
        if cause is None:
            break
        name = type(cause).__name__
        cause_message = _safe_str(cause)
        if is_outage(name, cause_message):
            if cause is error and len(text) <= MAX_MESSAGE_CHARS:
                return text
            _, _, last_line = cause_message.strip().rpartition("\n")  # a data loader quotes a whole traceback
            return f"{text[: MAX_MESSAGE_CHARS // 2]}\nCaused by {name}: {last_line[:MAX_LINE_CHARS]}"

        if cause.__cause__:
            cause = cause.__cause__
        elif cause.__suppress_context__:
            break
        else:
            cause = cause.__context__
    return text


def _append_device_error(text: str) -> str:
    """Append the underlying CUDA error to the error message of a GPU library.

    For example, cuBLAS reports only "execution failed" after a device-side assert, and ``nccl2`` "operation failed".
    """
    cuda = sys.modules.get("torch.cuda")
    is_library_error = any(word in text for word in ("_STATUS_", "unhandled cuda error", "NCCL operation failed"))
    if cuda is None or not is_library_error or not cuda.is_initialized():
        return text
    try:
        cuda.current_stream().query()  # does not block, and raises any sticky error of the CUDA context
    except Exception as error:
        first_line, _, _ = _safe_str(error).partition("\n")
        return f"{text[: MAX_MESSAGE_CHARS // 2]}\nThe device reports: {first_line[:MAX_LINE_CHARS]}"
    return text


def fail_worker(session: WorkerSession, type_name: str, message: str, hint: ErrorHint = "") -> NoReturn:
    """End this process like a crashed worker: report the error, wait for the plan, exit with code 1.

    Nothing can prevent that exit, and the program's signal handlers and other threads do not run during the wait. They
    could otherwise train on, or save a state that was refused.

    Args:
        session: The worker's connection to its agent.
        type_name: The qualified name of the error's class.
        message: The error's message.
        hint: See ``Crashed``.
    """
    try:
        import contextlib
        import signal

        session.mark_crashing()
        with contextlib.suppress(ImportError):  # that may be the very failure, which must still be logged
            _remove_signal_handlers()
        signal.alarm(REPORT_TIMEOUT_S)
        # The agent logs a damaged or lost snapshot in more detail, with the files and the fallback step.
        write_log_line(f"lmres: {message}", level="debug" if type_name == "lmres.errors.StateError" else "error")
        now_ms = time.monotonic_ns() // 1_000_000
        try:
            session.send(build_crash_report(session.step, now_ms, type_name, message, "", hint=hint))
        except Exception:  # without a report, the exit would count as a failure of the program
            from lmres.link.messages import Crashed

            session.send(Crashed(type_name, message[:MAX_LINE_CHARS], (), session.step, now_ms, False, "internal"))
        signal.alarm(REPORT_TIMEOUT_S + int(hold_timeout_s()))
        session.exit_when_released()
    finally:
        os._exit(1)


def _remove_signal_handlers() -> None:
    """Let SIGTERM and SIGALRM end the process, and ignore the other handled signals. Works from any thread."""
    import signal

    from lmres.adapters.runtime.signals import set_in_libc

    for number in signal.valid_signals():
        if number in (signal.SIGTERM, signal.SIGALRM):
            set_in_libc(number, signal.SIG_DFL)
        elif callable(signal.getsignal(number)):
            set_in_libc(number, signal.SIG_IGN)


def _safe_str(value: BaseException) -> str:
    try:
        return _abbreviate(str(value))
    except Exception as error:  # the user's __str__ has failed
        return f"(no message: {type(error).__name__})"


def _abbreviate(text: str) -> str:
    """Omit the middle of a text that is longer than ``MAX_ERROR_CHARS``."""
    if len(text) <= MAX_ERROR_CHARS:
        return text
    from lmres.system.credentials import join_ends, redact

    note = f" [the middle of {len(text)} characters is omitted] "
    return join_ends(redact(text[: MAX_ERROR_CHARS // 2]), note, redact(text[-MAX_ERROR_CHARS // 2 :]))


def build_crash_report(
    step: int, monotonic_ms: int, type_name: str, text: str, trace: str, *, is_early: bool = False, hint: ErrorHint = ""
) -> Crashed:
    """Build the ``Crashed`` message for the agent.

    Args:
        step: The worker's current step.
        monotonic_ms: The time of the crash on the monotonic clock.
        type_name: The qualified name of the exception's class.
        text: The exception's message.
        trace: The formatted traceback. It is truncated, and omitted if the report would still be too large.
        is_early: Whether the process may be a helper that failed before training.
        hint: See ``Crashed``.
    """
    from lmres.link.messages import MAX_LINE_BYTES, Crashed
    from lmres.system.stacks import truncate_stack

    lines = tuple(line[:MAX_LINE_CHARS] for line in truncate_stack(trace.splitlines(), MAX_TRACEBACK_LINES))
    message = Crashed(type_name, text, lines, step, monotonic_ms, is_early, hint)
    if len(message.encode()) <= MAX_LINE_BYTES:
        return message
    return Crashed(type_name, text, (), step, monotonic_ms, is_early, hint)
