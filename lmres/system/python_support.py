"""The versions of Python whose running functions lmres can read and write."""

import sys

NEWEST = (3, 15)


def problem() -> str:
    """Return a warning if this interpreter is not supported, or an empty string."""
    if sys.implementation.name == "cpython" and sys.version_info[:2] <= NEWEST:
        return ""

    version = sys.version.split()[0]
    major, minor = NEWEST
    return (
        f"{sys.implementation.name} {version} is not supported: a resume cannot restore the"
        f" position in the training loop. Use CPython 3.10 to {major}.{minor}, or a newer lmres"
    )
