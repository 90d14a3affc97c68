"""Shorten a stack or a traceback so that it still says where the program is. The innermost frames are often ours."""

import re
from collections.abc import Sequence

LMRES_PATH_PATTERN = re.compile(r"/lmres/(adapters|gemini|policy|quorum|rendezvous|scout|store|system)/")
LIBRARY_PATH_MARKERS = ("site-packages", "dist-packages", "/lib/python3", "<frozen")
_FRAME = re.compile(r'  File "|\S.*:(\d+|\?\?\?) \S+$')


def program_frame(lines: Sequence[str]) -> str | None:
    """Return the innermost frame of the program; if that is installed too, the innermost of any package but ours."""
    frames = [line for line in lines if _FRAME.match(line) and not LMRES_PATH_PATTERN.search(line)]
    for frame in reversed(frames):
        if not any(marker in frame for marker in LIBRARY_PATH_MARKERS):
            return frame

    for frame in reversed(frames):
        if "-packages/" in frame:
            return frame
    return None


def truncate_stack(lines: Sequence[str], max_lines: int) -> tuple[str, ...]:
    """Return the last ``most`` lines, at least 3. The program's frame takes the first place if it is not among them."""
    last_lines = tuple(lines[-max_lines:])
    frame = program_frame(lines)
    if frame is None or frame in last_lines:
        return last_lines
    return (frame, "...", *last_lines[2:])
