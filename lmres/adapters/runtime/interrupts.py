"""Recognize exceptions that the program's own signal handler raised while our code ran. They belong to the program.

A job scheduler may warn a program by a signal, and the program's handler raises an exception to leave its loop. Python
runs the handler wherever the main thread is, so it may interrupt our code. The traceback shows this: the handler
received the interrupted frame as an argument.
"""

from types import FrameType

_SIGNAL_DISPATCH_FILES = ("/runtime/signals.py", "/snapshots/signal_changes.py")
"""Their frames stand between an interrupted one and the program's handler."""


def reraise_if_from_signal(error: BaseException) -> None:
    """Raise the exception in this chain that the program's signal handler raised. Call this first in our handlers."""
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
    """Return whether ``frame`` is a function of the program that got the interrupted frame as an argument."""
    if str(frame.f_globals.get("__name__", "")).startswith("lmres."):
        return False
    for value in frame.f_locals.values():
        if value is interrupted:
            return True
        if type(value) is tuple and any(item is interrupted for item in value):
            return True
    return False
