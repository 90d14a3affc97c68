"""Translate the findings that older snapshots have stored as harmless into the current wording.

Findings are matched by their text. Without a translation, a job that is upgraded would lose the result of its earlier
verification, and could no longer resume at the level ``exact``. Add a row whenever such a finding is reworded.
"""

import re

_REWORDINGS = {
    "cannot be seen into$": "is opaque, so any state it holds was not restored",
    "another thread takes the batches$": "another thread reads the data loader, so its position cannot be restored",
    "^the stream ": "the iterable dataset ",
    "was read again, and draws from the process's random generators: give it one of its own$": (
        "was read again and uses the global random generators, so its data may differ; give it its own generator"
    ),
    r"has given only (\d+) of (\d+) items again$": r"was empty after \1 of the \2 items needed to restore its position",
    "^the place of ": "the position of ",
    "^the first round has not run again, so what it does once may be missing$": (
        "the warm-up iteration was skipped, so lazy initialization may be missing"
    ),
}
"""Patterns of the texts up to format 11, with their replacements."""


def upgrade_finding(finding: str) -> str:
    """Return a stored finding in the current wording. A current one is returned unchanged."""
    for pattern, replacement in _REWORDINGS.items():
        finding = re.sub(pattern, replacement, finding)
    return finding
