"""Check that lmres can inspect and modify running frames in this version of Python, as a resume requires."""

import sys

MAX_PYTHON_VERSION = (3, 15)


def unsupported_reason() -> str:
    """Return a warning if this interpreter is not supported, or an empty string."""
    if sys.implementation.name == "cpython" and sys.version_info[:2] <= MAX_PYTHON_VERSION:
        return ""

    version = sys.version.split()[0]
    major, minor = MAX_PYTHON_VERSION
    return (
        f"{sys.implementation.name} {version} is not supported: a resume cannot restore the"
        f" position in the training loop. Use CPython 3.10 to {major}.{minor}, a newer lmres,"
        " or workers.resume: declared"
    )
