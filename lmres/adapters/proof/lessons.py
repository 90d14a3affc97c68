"""What an attempt to resume leaves for the next one on its host, in the memory of the vault."""

from __future__ import annotations

import json
from typing import Any

LESSONS_BYTES = 1024
READS_AGAIN, SKIPS_ROUNDS = "a resume reads the data again", "a resume runs no round"
"""Keys of ``learned``: the lessons that a resume has taken. They are stored with the snapshot."""


class Lessons:
    """The lessons of one rank. ``before``: what the earlier processes have left. These keys are used:

    - ``in_round``: it has ended in a round that it ran for the resume.
    - ``hides``: its set-up has not seen the program's checkpoints. False: it has failed all the same.
    - ``other_structure``: its rounds have given another structure.
    - ``other_data``: a data loader that it had set to its place has failed, or has given another batch.
    - ``result``: the step that it could not repeat, and what it has computed there.
    """

    def __init__(self, memory: memoryview) -> None:
        self._memory = memory
        self.before: dict[str, Any] = json.loads(bytes(memory).rstrip(b"\0") or b"{}")
        self._now = dict(self.before)

    def keep(self, **lessons: object) -> None:
        self._now |= lessons
        self._memory[:] = json.dumps(self._now).encode().ljust(len(self._memory), b"\0")

    def forget(self) -> None:
        """Call it when a resume has worked."""
        self._now = {}
        self.keep()
