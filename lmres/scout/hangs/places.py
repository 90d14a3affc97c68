"""Classify a stack as *usual* if every training step visits its call sites, and as *rare* otherwise.

The worker profiles the call sites of a few ordinary steps (``lmres.adapters.detectors.watch.call_site_profiler``) and
sends their checksums to its agent. A stack is usual if all its outer frames are on lines that make a call in every
step, and its innermost frame is in a function that every step calls. That frame may be on any line, because a call that
blocks often takes a different branch. Frames in ``threading`` and ``queue`` are ignored, because they only wait for
their caller.
"""

import re
import zlib
from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from typing import Literal

from lmres.system.stacks import LMRES_PATH_PATTERN

ANY_LINE = 0
"""Wildcard line number that matches every line of a function."""
MAX_PLACES = 5_000
"""Maximum number of checksums, so that they fit into one message."""

_PYTHON_WAIT = re.compile(r"/python3[.\w]*/(threading|queue)\.py:\d+ ")
_COUNTING_WRAPPER = "/lmres/adapters/variables/counted.py:"
"""Identifies frames of the lmres wrapper around a queue or iterator from which the training loop reads its data."""
_LINE = re.compile(r":\d+( \S+)$")


def checksums(places: Iterable[tuple[str, int, str]], idle_stacks: Iterable[Sequence[str]] = ()) -> frozenset[int]:
    """Return the checksums that the other functions of this module take as ``usual``.

    Args:
        places: The file, line and function of each call site that the main thread visits in every step.
        idle_stacks: The stacks at which background threads idle in ordinary steps.
    """
    texts = ["\n".join(stack) for stack in idle_stacks]
    texts += [f"{file}:{line} {function}" for file, line, function in places]
    return frozenset(map(_checksum, islice(texts, MAX_PLACES)))


def classify(stack: Sequence[str], usual: Collection[int]) -> Literal["usual line", "usual function", "rare"]:
    """Classify the main thread's stack by whether every training step visits its line, its function, or neither.

    A wait inside lmres counts as rare, because it has its own timeout.

    Args:
        stack: The frames, outermost first.
        usual: The result of ``checksums``.
    """
    frames = list(stack)
    while is_in_python_wait(frames) or (frames and _COUNTING_WRAPPER in frames[-1]):
        frames.pop()
    if not frames:
        return "rare"
    *callers, innermost = frames
    if LMRES_PATH_PATTERN.search(innermost) or not all(_checksum(frame) in usual for frame in callers):
        return "rare"
    if _checksum(innermost) in usual:
        return "usual line"
    if _checksum(_LINE.sub(rf":{ANY_LINE}\1", innermost)) in usual:
        return "usual function"
    return "rare"


def is_idle_stack(stack: Sequence[str], usual: Collection[int]) -> bool:
    """Return whether a background thread idles at this stack in ordinary steps too."""
    return _checksum("\n".join(stack)) in usual


def is_in_python_wait(stack: Sequence[str]) -> bool:
    """Return whether the innermost frame is in ``threading`` or ``queue``."""
    return bool(stack) and _PYTHON_WAIT.search(stack[-1]) is not None


def _checksum(text: str) -> int:
    return zlib.crc32(text.encode("utf-8", "backslashreplace"))
