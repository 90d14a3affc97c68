"""Keeps lmres from swallowing exceptions that the program's signal handlers raise.

A job scheduler may warn the program with a signal, whose handler raises an exception to leave the training loop. Python
runs the handler wherever the main thread happens to be, so the exception can surface inside lmres. Such an exception is
recognized by its traceback: a signal handler receives the interrupted frame as an argument.
"""

from types import FrameType

_SIGNAL_DISPATCH_FILES = ("/runtime/signals.py", "/snapshots/signal_changes.py")
"""The lmres files whose frames can appear between the interrupted frame and the program's handler."""


def reraise_if_from_signal(error: BaseException) -> None:
    """Re-raise the error, or an exception in its chain, if one of the program's signal handlers raised it.

    Call this first in any ``except`` block that could catch such an exception.
    """
    seen: list[BaseException] = []
    current: BaseException | None = error
    while current is not None and current not in seen:
        seen.append(current)
        traceback = current.__traceback__
        callers = list[FrameType]()
        while traceback is not None:
            frame = traceback.tb_frame
            traceback = traceback.tb_next
            if any(_is_handler(frame, caller) for caller in callers):
                raise current
            if frame.f_code.co_filename.endswith(_SIGNAL_DISPATCH_FILES):
                callers = [*callers, frame]
            else:
                callers = [frame]
        current = current.__cause__ or current.__context__


def _is_handler(frame: FrameType, interrupted: FrameType) -> bool:
    """Return whether ``frame`` belongs to the program and received the interrupted frame as an argument."""
    if str(frame.f_globals.get("__name__", "")).startswith("lmres."):
        return False
    for value in frame.f_locals.values():
        if value is interrupted:
            return True
        if type(value) is tuple and any(item is interrupted for item in value):
            return True
    return False
