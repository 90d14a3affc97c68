"""An exception of the program's signal handler is told from a failure of the code that it has interrupted."""

import functools
import signal
import sys
from unittest.mock import Mock

import pytest

from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.autoresume.snapshots.signal_changes import SignalChangeTracker


def stop(number, frame):
    raise TimeoutError


def raised_with(*, gets_frame):
    """Return what a held handler raises, as the interrupted code sees it."""
    changes, frame = SignalChangeTracker(Mock(is_protected=False), Mock(), None), sys._getframe()
    with pytest.raises(TimeoutError) as caught:
        changes.run_handler(functools.partial(stop, signal.SIGUSR1, frame if gets_frame else None), frame)
    return caught.value


def test_what_a_held_handler_raises_is_passed_on():
    error = raised_with(gets_frame=True)
    with pytest.raises(TimeoutError) as caught:
        reraise_if_from_signal(error)
    assert caught.value is error


def test_a_function_without_the_interrupted_frame_is_no_handler():
    reraise_if_from_signal(raised_with(gets_frame=False))
