"""Decide whether a stack is at a *usual* place, which each step passes. Any other place is *rare*.

All frames must be at lines that make a call in each step. The innermost one may also be anywhere in a function that
each step calls, because a call that blocks often takes another branch. The standard library's waits are no frames.
"""

import re
import zlib
from collections.abc import Collection, Iterable, Sequence

from lmres.system.stacks import OURS

ANY_LINE = 0
MAX_PLACES = 5_000  # so many fit into a message
_WAIT = re.compile(r"/python3[.\w]*/(threading|queue|socket|selectors)\.py:\d+ (?!join$)")
_HAS_RARE_WORK = re.compile(r"eval|valid|save|checkpoint|ckpt|compil|load|batch$", re.IGNORECASE)
"""Functions such as ``maybe_save`` or ``get_batch`` are called in each step, but at times do long work themselves."""


def checksums(places: Iterable[tuple[str, int, str]]) -> frozenset[int]:
    """Return the numbers that stand for these places: file, line and function."""
    kept = [each for each in places if each[1] != ANY_LINE or not _HAS_RARE_WORK.search(each[2])]
    return frozenset(_checksum(f"{file}:{line} {function}") for file, line, function in kept[:MAX_PLACES])


def is_usual(stack: Sequence[str], usual: Collection[int]) -> bool:
    """``stack``: all frames, outermost first. The waits of lmres have their own limits, so they are not usual."""
    frames = list(stack)
    while frames and _WAIT.search(frames[-1]):
        frames.pop()
    if not frames or OURS.search(last := frames.pop()):
        return False
    innermost = (last, re.sub(r":\d+( \S+)$", rf":{ANY_LINE}\1", last))
    return all(_checksum(each) in usual for each in frames) and any(_checksum(each) in usual for each in innermost)


def _checksum(frame: str) -> int:
    return zlib.crc32(frame.encode("ascii", "backslashreplace"))  # as faulthandler writes it
