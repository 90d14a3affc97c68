"""Recognize exceptions that the program's own signal handler raised while our code ran. They belong to the program.

A job scheduler may warn a program by a signal, and the program's handler raises an exception to leave its loop. Python
runs the handler wherever the main thread is, so it may interrupt our code. The traceback shows this: the handler
received the interrupted frame as an argument.
"""

from types import FrameType

_HOLDERS = ("/runtime/signals.py", "/snapshots/handlers.py")
"""Their frames stand between an interrupted one and the program's handler."""


def pass_on(error: BaseException) -> None:
    """Raise the exception in this chain that the program's signal handler raised. Call this first in our handlers."""
    seen: list[BaseException] = []
    current: BaseException | None = error
    while current is not None and current not in seen:
        seen.append(current)
        trace = current.__traceback__
        outer = list[FrameType]()
        while trace is not None:
            frame = trace.tb_frame
            trace = trace.tb_next
            if any(_is_handler(frame, each) for each in outer):
                raise current
            if frame.f_code.co_filename.endswith(_HOLDERS):
                outer = [*outer, frame]
            else:
                outer = [frame]
        current = current.__cause__ or current.__context__


def _is_handler(frame: FrameType, interrupted: FrameType) -> bool:
    """Return whether ``frame`` is a function of the program that got the interrupted frame as an argument."""
    if str(frame.f_globals.get("__name__", "")).startswith("lmres."):
        return False
    held = (each if type(each) is tuple else (each,) for each in frame.f_locals.values())
    return any(value is interrupted for values in held for value in values)
