"""The forecast of the way back: what it counts, and how often it is reported."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest

from lmres.adapters.resume import forecast, stopwatch
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.forecast import Forecast


class Program:
    """Its own code takes ``own_s`` in a step, and torch ten seconds."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, own_s: float) -> None:
        self.clock_s, self.own_s, self.reports, self.said = 0.0, own_s, [], []
        monkeypatch.setenv("RANK", "0")
        monkeypatch.setattr(stopwatch, "thread_time", lambda: self.clock_s)
        monkeypatch.setattr(forecast, "time", SimpleNamespace(monotonic=lambda: self.clock_s))
        monkeypatch.setattr(forecast, "say", self.said.append)
        self.engine = ResumeEngine(resume_step=0, on_step=print, on_problem=pytest.fail)
        self.restart()

    def restart(self) -> None:
        self.forecast = Forecast(self.engine, SimpleNamespace(forecast=lambda *values: self.reports.append(values)))

    def spend(self, seconds: float) -> None:
        self.clock_s += seconds

    def train(self, steps: range, left_out=lambda step: 0) -> None:
        for step in steps:
            self.engine.leaves_out(left_out(step))
            if step >= self.forecast.due_step:
                self.forecast.at_boundary(step)
            self.spend(self.own_s / 2)
            with self.engine.ours:
                self.spend(5)
                self.engine.as_program(self.spend, self.own_s / 2)
                self.spend(4)
            self.engine.read(self.spend, (1,), 7)


def test_only_the_programs_own_time_counts_and_one_report_predicts_all_steps(monkeypatch):
    program = Program(monkeypatch, 1 / 64)
    program.train(range(1, 3000))
    assert program.reports == [(10, 10, 1 / 64, True, False)] and not program.said


def test_a_long_way_back_gives_one_warning_in_a_run(monkeypatch):
    program = Program(monkeypatch, 0.25)
    program.train(range(1, 1000))
    program.restart()
    program.train(range(1000, 1200))
    (warning,) = program.said
    assert all(way in warning for way in ("workers.resume: hop", "checkpoint", "LMRES_RESUME_STEP"))


def test_steps_that_are_left_out_do_not_count(monkeypatch):
    program = Program(monkeypatch, 0.25)
    program.train(range(1, 1000), lambda step: max(0, step - 100))
    assert program.reports[-1][1:] == (100, 0.25, False, False) and not program.said
    program.engine.expect_jump()
    program.train(range(1000, 1100))
    assert program.reports[-1][1] == 0


def test_a_way_back_replaces_the_estimate(monkeypatch):
    program = Program(monkeypatch, 0.25)
    for step, call in itertools.product(range(300), program.engine.hooks.skipped):
        program.spend(1 / 32)
        call(step)
    for call in program.engine.hooks.ended:
        call()
    program.train(range(300, 320))
    assert program.reports == [(309, 309, 1 / 32, True, True)]
