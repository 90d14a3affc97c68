"""Track which thread runs the training loop.

Initially this is the thread that imports torch. Another thread can take over until the first step; see
``steps.threads``. Patches pass calls from all other threads through unchanged.
"""

from threading import get_ident, main_thread

ident = get_ident()
"""The id of the training thread. Patches on hot paths read it directly."""


def is_current() -> bool:
    """Return whether the calling thread is the training thread."""
    return get_ident() == ident


def is_main() -> bool:
    """Return whether the training thread is the main thread."""
    return main_thread().ident == ident


def claim() -> None:
    """Make the calling thread the training thread."""
    global ident
    ident = get_ident()
