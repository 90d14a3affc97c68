"""Tracing resumes after each untraced part of a setup."""

import sys

import pytest

from lmres.adapters.variables import frames
from lmres.autoresume.interpose.tracing import Tracing, gettrace, settrace
from lmres.autoresume.resume.seeking.untraced_setup import UntracedSetup


@pytest.fixture(autouse=True)
def without_another_tracer():
    """Tracing never pauses while it has a guest, such as ``coverage`` or the tracer of an earlier test."""
    guest = gettrace()
    settrace(None)
    yield
    settrace(guest)


def with_call(tracing):
    during = getattr(tracing, "is_tracing_calls")  # noqa: B009 (the call is what pauses the tracing)
    return during, tracing.is_tracing_calls


def with_loop(tracing):
    for _ in (1, 2):
        during = tracing.is_tracing_calls
    return during, tracing.is_tracing_calls


@pytest.mark.parametrize("program", [with_call, with_loop])
def test_a_pause_ends_although_a_stack_sampler_holds_the_frames_that_began_it(monkeypatch, program):
    held_frames = []

    def sampled(function):
        def call(*args, **kwargs):
            held_frames.append(sys._getframe(1))  # this keeps the frames of its callers too
            return function(*args, **kwargs)

        return call

    def on_event(frame, event):
        if event == "opcode":
            setup.on_instruction(frame)

    monkeypatch.setattr(frames, "_read_word", sampled(frames._read_word))
    monkeypatch.setattr(Tracing, "reinstall", sampled(Tracing.reinstall))
    tracing = Tracing()
    setup = UntracedSetup(tracing, [], match_any_caller=False)
    sys._getframe().f_trace_opcodes = True  # Python 3.12 sends no opcode events unless a frame asked beforehand
    tracing.start(lambda frame: None, lambda frame: (on_event, True) if frame.f_code is program.__code__ else None)
    try:
        result = program(tracing)
    finally:
        tracing.stop()
    assert result == (False, True)
