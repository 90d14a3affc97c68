"""Identify the program's current call, and describe it by the source lines that help a user to find it."""

import sys
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path
from types import FrameType

from lmres.adapters.runtime.call_stack import is_user_file, program_stack
from lmres.adapters.variables.scopes import Calls, calls_of

MAX_CALLERS = 7
MAX_LIBRARY_LINES = 5


def current_call() -> Calls:
    """Return a value that is equal for two calls only if the same chain of source lines has made them."""
    return calls_of(program_stack(sys._getframe()))


def describe_current_call(start_folder: str) -> str:
    """Return the user's innermost source line, with its callers and with the library code that it has called.

    The callers distinguish the uses of a helper function. The library's lines distinguish the calls that a trainer
    makes, which all begin at one line of the program. An example is ``train.py:40 (through trainer.py:3055 evaluate)``.

    Args:
        start_folder: A file in this directory is named by its relative path.
    """
    stack = program_stack(sys._getframe())
    user_frames = [frame for frame in stack if is_user_file(frame.f_code.co_filename)]
    if not user_frames:  # the whole program is an installed package
        return _describe_library_lines(stack) or "a thread that runs none of the program's code"

    innermost, *callers = reversed(user_frames)
    line = f"{innermost.f_code.co_filename.removeprefix(f'{start_folder}/')}:{innermost.f_lineno}"
    details = []
    if callers:
        details.append(f"called from {', '.join(map(_file_and_line, callers[:MAX_CALLERS]))}")
    if library_frames := stack[stack.index(innermost) + 1 :]:
        details.append(f"through {_describe_library_lines(library_frames)}")
    return f"{line} ({'; '.join(details)})" if details else line


def _describe_library_lines(frames: Sequence[FrameType]) -> str:
    """Describe the line at which the call leaves each of the last files, outermost first."""
    lines = []
    for _, (*_, frame) in groupby(frames, key=lambda frame: frame.f_code.co_filename):
        lines.append(f"{_file_and_line(frame)} {frame.f_code.co_name}")
    return " > ".join(lines[-MAX_LIBRARY_LINES:])


def _file_and_line(frame: FrameType) -> str:
    return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
