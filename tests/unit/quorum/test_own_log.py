"""A new replica keeps its own log as far as the others have made the same steps."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from lmres.adapters.resume.journal import JournalReader, ResumeJournal
from lmres.quorum.healing.receiver import OwnLog


def log_of(steps: int, value: object, fingerprint: Callable[[int], int]) -> ResumeJournal:
    journal = ResumeJournal(bytearray(1 << 16))
    for step in range(steps):
        journal.mark(step, fingerprint(step), 0, is_whole=True)
        journal.scalar(value, 7)
    return journal


@pytest.mark.parametrize(
    ("present", "is_equal", "every", "own_steps"),
    [
        (900, lambda step: True, 1, 510),
        (900, lambda step: step < 505, 1, 504),
        (500, lambda step: True, 1, 500),
        (900, lambda step: step % 48 == 0, 48, 500),
        (900, lambda step: step < 490, 1, None),
        (490, lambda step: step % 48 == 0, 48, None),
        (20, lambda step: True, 1, None),
    ],
    ids=["usual", "spoilt later", "the others wait", "local steps", "other steps", "the others are behind", "anew"],
)
def test_the_logs_are_joined(present: int, is_equal: Callable[[int], bool], every: int, own_steps: int | None) -> None:
    """The stored state is that of step 500."""
    own = log_of(511, 1, lambda step: 1 + step)
    other = log_of(present, [2, 2], lambda step: 1 + step if is_equal(step) else 9999)
    theirs = bytes(other.memory[: other.length])
    seam = OwnLog(memoryview(own.memory)).seam(theirs, present, 500, every)
    if own_steps is None:
        assert seam is None
        return
    assert seam is not None
    joined = own.memory[: seam[0]] + theirs[seam[1] :]
    reader, values = JournalReader(joined, len(joined)), []
    assert [mark.step for mark in reader.marks] == list(range(present))
    for mark in reader.marks:
        reader.go_to(mark)
        values.append(reader.scalar(7))
    assert values == [1] * own_steps + [[2, 2]] * (present - own_steps)
