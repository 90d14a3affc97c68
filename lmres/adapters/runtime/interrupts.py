"""Recognize exceptions that the program's own signal handler raised while our code ran. They belong to the program.

A job scheduler may warn a program by a signal, and the program's handler raises an exception to leave its loop. Python
runs the handler wherever the main thread is, so it may interrupt our code. The traceback shows this: the handler
received the interrupted frame as an argument.
"""

from __future__ import annotations

from types import FrameType

_OURS = "lmres."


def pass_on(error: BaseException) -> None:
    """Raise the exception again if the program's signal handler raised it. Call this first in our handlers."""
    from_program = _raised_by_handler(error)
    if from_program is not None:
        raise from_program


def _raised_by_handler(error: BaseException) -> BaseException | None:
    """Return the exception in the chain of ``error`` that a signal handler raised, or None."""
    seen: list[BaseException] = []
    current: BaseException | None = error
    while current is not None and current not in seen:
        seen.append(current)
        trace, outer = current.__traceback__, list[FrameType]()
        while trace is not None:
            frame = trace.tb_frame
            if any(_is_handler(frame, each) for each in outer):
                return current
            trace, outer = trace.tb_next, [*outer[: len(outer) * _holds_signal(frame)], frame]
        current = current.__cause__ or current.__context__
    return None


def _is_handler(frame: FrameType, interrupted: FrameType) -> bool:
    """Return whether ``frame`` is a function of the program that got the interrupted frame as an argument."""
    if str(frame.f_globals.get("__name__", "")).startswith(_OURS):
        return False
    objects = [
        value for values in frame.f_locals.values() for value in (values if type(values) is tuple else (values,))
    ]
    return any(value is interrupted for value in objects)


def _holds_signal(frame: FrameType) -> bool:
    """Return whether this frame stands between an interrupted one and the program's handler."""
    return frame.f_code.co_filename.endswith(("/runtime/signals.py", "/resume/handlers.py"))
