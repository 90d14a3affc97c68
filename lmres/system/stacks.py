"""Shorten stack traces without losing the program's location, which is often buried under lmres's frames."""

import re
from collections.abc import Sequence

LMRES_PATH_PATTERN = re.compile(
    r"/lmres/(adapters|autoresume|gemini|link|migrations|policy|prefix|quorum|rendezvous|scout|store|system)/"
)
LIBRARY_PATH_MARKERS = ("site-packages", "dist-packages", "/lib/python3", "<frozen")
_GENERATED_FRAMES = ("<", '  File "<')
"""Code without a file, such as a method of a named tuple. It is the program only under ``python -c``."""
_FRAME = re.compile(r'  File "|\S.*:(\d+|\?\?\?) \S+$')


def program_frame(lines: Sequence[str]) -> str | None:
    """Return the line of a stack trace that shows the innermost frame of user code.

    If the program is itself an installed package, this falls back to the innermost frame of any installed package other
    than lmres. Returns None if there is no such frame either.
    """
    frames = [line for line in lines if _FRAME.match(line) and not LMRES_PATH_PATTERN.search(line)]
    user_frames = [frame for frame in frames if not any(marker in frame for marker in LIBRARY_PATH_MARKERS)]
    file_frames = [frame for frame in user_frames if not frame.startswith(_GENERATED_FRAMES)]
    if user_frames:
        return (file_frames or user_frames)[-1]

    for frame in reversed(frames):
        if "-packages/" in frame:
            return frame
    return None


def truncate_stack(lines: Sequence[str], max_lines: int) -> tuple[str, ...]:
    """Return the last ``max_lines`` lines of a stack trace. The limit must be at least 3.

    If the innermost frame of user code would be cut off, that frame and "..." replace the first two lines.
    """
    last_lines = tuple(lines[-max_lines:])
    frame = program_frame(lines)
    if frame is None or frame in last_lines:
        return last_lines
    return (frame, "...", *last_lines[2:])
