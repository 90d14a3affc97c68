"""Pause the garbage collector for a short block of code."""

import contextlib
import gc
import os
from collections.abc import Iterator

_pauses: list[bool] = []


def _enable_in_child() -> None:
    if _pauses:  # another thread may fork during a pause
        gc.enable()


os.register_at_fork(after_in_child=_enable_in_child)


@contextlib.contextmanager
def gc_paused() -> Iterator[None]:
    """Disable the garbage collector in this block, unless it is disabled already.

    Code that creates no garbage may still allocate enough lists to trigger collections that scan all of the program's
    objects.
    """
    if not gc.isenabled():
        yield
        return
    _pauses.append(True)
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        _pauses.pop()


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Pause the collector while this block imports modules, and exempt all present objects from later collections.

    Modules live as long as the process, so scanning them is in vain. Only use this in lmres's own processes.
    """
    from lmres.system.lazy_dataclasses import compiling_lazily

    with gc_paused(), compiling_lazily():
        yield
        gc.freeze()


@contextlib.contextmanager
def importing_for_program() -> Iterator[None]:
    """Like ``importing``, but the objects only move to the oldest generation, since some may become garbage."""
    with gc_paused():
        yield
        if not gc.get_freeze_count():
            gc.freeze()
            gc.unfreeze()
