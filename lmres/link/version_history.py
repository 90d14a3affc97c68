"""Record which code version made which steps.

Each snapshot contains the history of its own steps. The history therefore reaches the next job with the checkpoint, and
a rollback discards the entries of the steps that it discards. It holds no file contents and no arguments.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

MAX_SPANS = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class VersionSpan:
    """Consecutive steps that one code version made.

    Attributes:
        version: The number of the version within its job. Each job starts again at 1.
        digest: A digest of the version's files, which is comparable across jobs. Empty if it is unknown.
    """

    version: int
    digest: str = ""
    first_step: int
    last_step: int


def truncate_history(history: Sequence[VersionSpan], step: int) -> list[VersionSpan]:
    """Return the part of a history that ends with the given step."""
    return [replace(span, last_step=min(span.last_step, step)) for span in history if span.first_step <= step]


def extend_history(history: Sequence[VersionSpan], newest: VersionSpan) -> list[VersionSpan]:
    """Replace everything from the first step of ``newest`` on with that span, and keep the newest ``MAX_SPANS``."""
    spans = truncate_history(history, newest.first_step - 1)
    if newest.last_step < newest.first_step:
        return spans

    if spans:
        previous = spans[-1]
        is_same_code = (previous.version, previous.digest) == (newest.version, newest.digest)
        if is_same_code and previous.last_step + 1 == newest.first_step:
            return [*spans[:-1], replace(previous, last_step=newest.last_step)]
    return [*spans, newest][-MAX_SPANS:]
