"""Which places of a real loop are usual. Where a program would block, it writes its stack as for the agent."""

import faulthandler
import queue
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator

import pytest
import torch

from lmres.adapters.watch import places
from lmres.link.messages import UsualPlaces
from lmres.rendezvous.workers.stacks import parse
from lmres.scout.hangs.places import is_usual

STEPS = 6


class Program(torch.nn.Module):
    """Writes its stack at the place ``where`` in the step ``at``."""

    def __init__(self, where: str = "", at: int = 5) -> None:
        super().__init__()
        self.where, self.at, self.due = where, at, ""
        self.sent: list[UsualPlaces] = []
        self.profiled: list[int] = []

    def forward(self) -> None:
        if self.due == "forward":
            faulthandler.dump_traceback(self.file)

    def helper(self) -> None:
        if self.due == "helper":
            faulthandler.dump_traceback(self.file)
        if self.due == "below a helper":
            self.test_model()

    def größe(self) -> None:  # noqa: PLC2401
        faulthandler.dump_traceback(self.file if self.due == "not ASCII" else self.nowhere)

    def maybe_save(self) -> None:
        if self.due == "named for rare work":
            faulthandler.dump_traceback(self.file)

    def test_model(self) -> None:
        faulthandler.dump_traceback(self.file)

    def batches(self) -> Iterator[int]:
        for step in range(1, STEPS + 1):
            self.due = self.where if step == self.at else ""
            faulthandler.dump_traceback(self.file if self.due == "input" else self.nowhere)
            yield step

    def run(self) -> tuple[str, ...]:
        finder = places.PlaceFinder(self.sent.append)
        with tempfile.TemporaryFile("w+") as self.file, tempfile.TemporaryFile("w+") as self.nowhere:
            for step in self.batches():
                self()
                self.profiled += [step] if sys.getprofile() else []
                finder.stepped()
                faulthandler.dump_traceback(self.file if self.due == "line of the loop" else self.nowhere)
                if self.due == "branch of the loop":
                    faulthandler.dump_traceback(self.file)
                if self.due == "evaluation" or step == 2:
                    self.test_model()
                if self.due == "forward of an evaluation":
                    self.due = "forward"
                    self()
                self.helper()
                self.größe()
                self.maybe_save()
            if self.where == "after the loop":
                self.due = "helper"
                self.helper()
            self.file.seek(0)
            return parse(self.file.read())


USUAL = ("line of the loop", "helper", "forward", "not ASCII")
RARE = (
    *("branch of the loop", "evaluation", "forward of an evaluation", "below a helper"),
    *("named for rare work", "input", "after the loop"),
)


@pytest.mark.parametrize("where", [*USUAL, *RARE])
def test_a_place(where: str) -> None:
    program = Program(where)
    stack = program.run()
    assert stack[-1].endswith(" test_model") == (where in ("evaluation", "below a helper"))
    assert is_usual(stack, program.sent[0].checksums) == (where in USUAL), stack[-3:]


@pytest.mark.parametrize(
    ("waits", "expected"),
    [((queue.Queue.get, threading.Condition.wait), True), ((threading.Thread.join, threading.Event.wait), False)],
)
def test_a_wait_is_no_new_function_but_that_for_a_thread_is(
    waits: tuple[Callable[..., object], ...], expected: bool
) -> None:
    program = Program("helper")
    stack = [*program.run(), *(f"{each.__code__.co_filename}:1 {each.__name__}" for each in waits)]
    assert is_usual(stack, program.sent[0].checksums) == expected


def test_a_stack_that_is_missing_or_cut_is_not_usual() -> None:
    program = Program("helper")
    stack = program.run()
    assert not is_usual((), program.sent[0].checksums) and not is_usual(("...", *stack), program.sent[0].checksums)


@pytest.mark.parametrize(("again_s", "profiled", "reports"), [(1800, [2, 3], 1), (0, [2, 3, 5, 6], 2)])
def test_only_a_few_steps_are_profiled(
    monkeypatch: pytest.MonkeyPatch, again_s: float, profiled: list[int], reports: int
) -> None:
    monkeypatch.setattr(places, "AGAIN_S", again_s)
    program = Program()
    program.run()
    assert (program.profiled, len(program.sent), sys.getprofile()) == (profiled, reports, None)


def test_a_step_with_very_many_calls_is_not_profiled_to_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(places, "MAX_EVENTS", 3)
    program = Program("forward")
    assert not is_usual(program.run(), program.sent[0].checksums) and not program.profiled


def test_a_profiler_of_the_program_goes_first() -> None:
    def theirs(*_: object) -> None:
        pass

    program = Program("helper")
    sys.setprofile(theirs)
    try:
        stack = program.run()
        assert sys.getprofile() is theirs
    finally:
        sys.setprofile(None)
    assert not is_usual(stack, program.sent[0].checksums)
