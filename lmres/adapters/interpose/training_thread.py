"""The thread that runs the training loop.

It starts as the thread that imports torch. Until the first step, another thread can take its place
(``ProgramEngine.on_other_thread``). Patches pass the calls of all other threads through unchanged.
"""

from threading import get_ident, main_thread

ident = get_ident()
"""Patches on hot paths compare with this directly."""


def is_current() -> bool:
    return get_ident() == ident


def is_main() -> bool:
    return main_thread().ident == ident


def claim() -> None:
    """Make the calling thread the training thread."""
    global ident
    ident = get_ident()
