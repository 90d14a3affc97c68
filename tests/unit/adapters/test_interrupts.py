"""An exception of the program's signal handler is told from a failure of the code that it has interrupted."""

import functools
import signal
import sys
from unittest.mock import Mock

import pytest

from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.snapshots.handlers import HandlerChanges


def stop(number, frame):
    raise TimeoutError


def raised_with(*, gets_frame):
    """Return what a held handler raises, as the interrupted code sees it."""
    changes, frame = HandlerChanges(Mock(is_protected=False), Mock(), None), sys._getframe()
    with pytest.raises(TimeoutError) as caught:
        changes.run_handler(functools.partial(stop, signal.SIGUSR1, frame if gets_frame else None), frame)
    return caught.value


def test_what_a_held_handler_raises_is_passed_on():
    error = raised_with(gets_frame=True)
    with pytest.raises(TimeoutError) as caught:
        pass_on(error)
    assert caught.value is error


def test_a_function_without_the_interrupted_frame_is_no_handler():
    pass_on(raised_with(gets_frame=False))
