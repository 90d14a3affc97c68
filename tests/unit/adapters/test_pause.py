"""Pause a worker at the agent's request. A sleep only advances the fake clock."""

from collections.abc import Callable, Iterator
from unittest import mock

import pytest

from lmres.adapters.snapshots.pause import MAX_PAUSE_S, NEXT_BOUNDARY, SNAPSHOTS_PER_PAUSE, CannotSave, WorkerPause
from lmres.adapters.steps.engine import StepEngine
from lmres.errors import VaultAway


class Agent:
    """A fake agent whose request changes at set times."""

    def __init__(self, *words: tuple[float, int]) -> None:
        self.words, self.more = words, 0
        self.now_s = 100.0
        self.began_s = self.now_s
        self.told: list[tuple[int, int, str]] = []
        self.gone_on: list[int] = []
        self.marks: list[float] = []
        self.worker_pause = WorkerPause(self)

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds

    @property
    def passed_s(self) -> float:
        return self.now_s - self.began_s

    def requested_pause_step(self) -> int:
        return next((word for since_s, word in reversed(self.words) if self.passed_s >= since_s), 0)

    def report_paused(self, step: int, *, not_before: int = 0, problem: str = "") -> None:
        self.told.append((step, not_before, problem))

    def extra_steps_before_pause(self) -> int:
        return self.more

    def report_pause_timeout(self, step: int) -> None:
        self.gone_on.append(step)

    def mark_progress(self) -> None:
        self.marks.append(self.passed_s)

    def boundary(self, step: int, save: Callable[[], bool] = lambda: True) -> bool:
        """Return whether the worker paused at this boundary."""
        if not self.worker_pause.is_requested(step):
            return False
        with mock.patch("lmres.adapters.snapshots.pause.time", self):
            self.worker_pause.pause(step, save)
        return True


def test_without_a_request_it_does_not_pause() -> None:
    agent = Agent()
    assert not agent.boundary(5) and agent.passed_s == 0


def test_for_a_rehearsal_it_saves_the_step_and_pauses_three_later() -> None:
    agent, saved = Agent((0, 7), (2, 0)), []
    agent.more = 3
    for step in range(7, 11):
        assert agent.told == [] and agent.passed_s < 1
        agent.boundary(step, lambda: not saved.append(agent.worker_pause.is_past_saved_step()))
    assert saved == [False] and agent.told == [(7, 0, "")] and agent.passed_s >= 2


def test_it_pauses_at_the_requested_step_and_saves_it() -> None:
    agent = Agent((0, 7), (2, 0))
    assert not agent.boundary(5) and not agent.boundary(6)
    saved = []
    assert agent.boundary(7, lambda: bool(saved.append(7)) or True)
    assert saved == [7] and agent.told == [(7, 0, "")]
    assert agent.passed_s == pytest.approx(2, abs=0.1)


def test_it_pauses_at_the_next_boundary_until_a_step_is_requested() -> None:
    agent = Agent((0, NEXT_BOUNDARY), (0.5, 8), (3, 0))
    assert agent.boundary(7)
    assert agent.told == [] and agent.passed_s == pytest.approx(0.5, abs=0.1)
    assert agent.boundary(8) and agent.told == [(8, 0, "")]


def test_it_marks_progress_while_paused() -> None:
    agent = Agent((0, 7), (1, 0))
    agent.boundary(7)
    gaps = [b - a for a, b in zip(agent.marks, agent.marks[1:], strict=False)]
    assert max(gaps) < 0.1 and len(agent.marks) < 30


def test_it_continues_after_a_time_limit_and_ignores_that_request() -> None:
    agent = Agent((0, NEXT_BOUNDARY))
    assert agent.boundary(7)
    assert agent.passed_s == pytest.approx(MAX_PAUSE_S, abs=0.1)
    assert not agent.boundary(8)
    agent.words = ((0, 9),)
    assert not agent.boundary(8) and agent.worker_pause.is_requested(9), "another word is another request"


def test_a_large_state_may_wait_long_for_its_buffer_but_not_for_ever() -> None:
    agent = Agent((0, 7))
    agent.worker_pause = WorkerPause(agent, snapshot_timeout_s=lambda: 34.0)
    agent.boundary(7, lambda: agent.passed_s > 34)
    assert agent.told == [(7, 0, ""), (7, 8, "")] and agent.gone_on == [7]
    assert agent.passed_s == pytest.approx(MAX_PAUSE_S + SNAPSHOTS_PER_PAUSE * 34, abs=0.1)


def test_saving_is_tried_again() -> None:
    agent = Agent((0, 7), (1, 0))
    answers: Iterator[bool | VaultAway] = iter([False, VaultAway("the next vault gets it"), True])

    def save() -> bool:
        answer = next(answers)
        if isinstance(answer, VaultAway):
            raise answer
        return answer

    agent.boundary(7, save)
    assert agent.told == [(7, 0, "")]


def test_a_step_that_cannot_be_saved_is_reported_once() -> None:
    agent = Agent((0, 7), (1, 0))

    def save() -> bool:
        raise CannotSave("not finite")

    agent.boundary(7, save)
    assert agent.told == [(7, 0, "not finite")]


def test_a_worker_that_has_missed_the_step_waits_for_the_next_request() -> None:
    """The agents need longer to agree than a step takes, so a worker that trained on would miss that request too."""
    agent = Agent((0, 7), (0.5, 10), (2, 0))
    assert agent.boundary(9)
    assert agent.told == [(9, 10, "")] and agent.passed_s == pytest.approx(0.5, abs=0.1)
    assert agent.boundary(10) and agent.told[1:] == [(10, 0, "")]


def test_a_missed_request_that_is_not_renewed_times_out() -> None:
    agent = Agent((0, 7))
    assert agent.boundary(9)
    assert agent.told == [(9, 10, "")] and agent.passed_s == pytest.approx(MAX_PAUSE_S, abs=0.1)
    assert not agent.boundary(10)


def test_a_worker_that_continues_by_itself_reports_it() -> None:
    agent = Agent((0, 7))
    assert agent.boundary(7)
    assert agent.told == [(7, 0, ""), (7, 8, "")] and agent.gone_on == [7], "it can pause again at the next step"
    let_go = Agent((0, 7), (1, 0))
    assert let_go.boundary(7)
    assert let_go.gone_on == []


def test_a_request_that_is_written_before_the_step_is_published_is_seen_in_that_step() -> None:
    """The agent still reads the step before, and so expects this rank to pause at the coming boundary."""
    requests = []
    engine = StepEngine(resume_step=0, on_step=requests.append, on_problem=pytest.fail)
    engine.dispatcher.requested_pause_step = lambda: len(requests)
    engine.start_training(0)
    engine.listeners.follow(0, [])
    assert engine.listeners.is_quiet
    engine.dispatcher.on_step()
    assert not engine.listeners.is_quiet
