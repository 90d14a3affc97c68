"""Where in an unchanged program a snapshot was taken. Each record is stored as an array of its fields."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class StatementId(NamedTuple):
    """Identifies a statement across edits of its function.

    Attributes:
        text: The normalized source text. For a compound statement, only the header.
        nth: The statement's index among the function's statements with the same text.
        number: For a loop, its index among the function's loops.
        count: For a loop, the number of loops in the function. 0 for other statements.
    """

    module: str
    function: str
    text: str
    nth: int
    number: int = 0
    count: int = 0  # type: ignore[assignment]


class LoopSite(NamedTuple):
    """Identifies a loop by its statement and by the calls that lead to it."""

    calls: tuple[StatementId, ...]
    loop: StatementId

    def __str__(self) -> str:
        scope = self.loop.module if self.loop.function == "<module>" else self.loop.function
        return f"'{self.loop.text}' in {scope}"


class CallPath(NamedTuple):
    """The position in the program at which a snapshot was taken.

    Attributes:
        running: The running loops, outermost first. The innermost loop is at its head, unless ``exit`` is set.
        ended: The training loops that have already ended.
        exit: The statement at which the innermost loop was about to exit, if any; see ``loop_end``.
    """

    running: Sequence[LoopSite]
    ended: Sequence[LoopSite]
    exit: StatementId | None = None
