"""Which places of a real loop are usual. Where a program would block, it writes its stack as for the agent."""

import os
import queue
import sys
import tempfile
import threading
from collections.abc import Iterator
from faulthandler import dump_traceback
from pathlib import Path

import pytest
import torch

from lmres.adapters.detectors.watch import call_site_profiler
from lmres.adapters.detectors.watch.inspector import other_thread_stacks
from lmres.adapters.variables import counted
from lmres.link.messages import StepCallSites
from lmres.rendezvous.workers.stacks import parse_faulthandler
from lmres.scout.hangs.places import classify, is_idle_stack
from tests.support.waiting import until

STEPS = 6


def unescape(frame: str) -> str:
    return frame.encode().decode("unicode_escape")


def is_usual(stack: tuple[str, ...], usual: frozenset[int]) -> bool:
    return classify(stack, usual) != "rare"


class Program(torch.nn.Module):
    """Writes its stack at the place ``where`` in the step ``at``."""

    def __init__(self, where: str = "", at: int = 5) -> None:
        super().__init__()
        self.where, self.at, self.due = where, at, ""
        self.sent: list[StepCallSites] = []
        self.profiled: list[int] = []

    def forward(self) -> None:
        if self.due == "forward":
            dump_traceback(self.file, all_threads=False)

    def helper(self) -> None:
        if self.due == "helper":
            dump_traceback(self.file, all_threads=False)
        if self.due == "below a helper":
            self.test_model()

    def größe(self) -> None:  # noqa: PLC2401
        dump_traceback(self.file if self.due == "not ASCII" else self.nowhere, all_threads=False)

    def test_model(self) -> None:
        dump_traceback(self.file, all_threads=False)

    def batches(self) -> Iterator[int]:
        for step in range(1, STEPS + 1):
            self.due = self.where if step == self.at else ""
            dump_traceback(self.file if self.due == "input" else self.nowhere, all_threads=False)
            yield step

    def run(self) -> tuple[str, ...]:
        finder = call_site_profiler.CallSiteProfiler(self.sent.append)
        with tempfile.TemporaryFile("w+") as self.file, tempfile.TemporaryFile("w+") as self.nowhere:
            for step in self.batches():
                self()
                self.profiled += [step] if sys.getprofile() else []
                finder.on_step_end()
                dump_traceback(self.file if self.due == "line of the loop" else self.nowhere, all_threads=False)
                if self.due == "branch of the loop":
                    dump_traceback(self.file, all_threads=False)
                if self.due == "evaluation" or step == 2:
                    self.test_model()
                if self.due == "forward of an evaluation":
                    self.due = "forward"
                    self()
                self.helper()
                self.größe()
            if self.where == "after the loop":
                self.due = "helper"
                self.helper()
            self.file.seek(0)
            return tuple(map(unescape, parse_faulthandler(self.file.read())))


USUAL = ("line of the loop", "helper", "forward", "not ASCII", "input")
RARE = ("branch of the loop", "evaluation", "forward of an evaluation", "below a helper", "after the loop")


@pytest.mark.parametrize("where", [*USUAL, *RARE])
def test_a_place(where: str) -> None:
    program = Program(where)
    stack = program.run()
    assert stack[-1].endswith(" test_model") == (where in ("evaluation", "below a helper"))
    assert is_usual(stack, program.sent[0].checksums) == (where in USUAL), stack[-3:]


def test_a_wait_is_no_new_function() -> None:
    program = Program("helper")
    waits = (f"{each.__code__.co_filename}:1 {each.__name__}" for each in (queue.Queue.get, threading.Condition.wait))
    wrapper = f"{counted.__file__}:1 __call__"
    assert is_usual((*program.run(), wrapper, *waits), program.sent[0].checksums)


@pytest.mark.parametrize("runs_in_each_step", [False, True])
def test_a_thread_that_waits_for_io_is_idle_unless_it_runs_in_each_step(runs_in_each_step: bool) -> None:
    reading, writing = os.pipe()
    received = []

    def receive() -> None:
        while data := os.read(reading, 1):
            received.append(data)

    def wait_until_it_reads() -> None:
        call = Path(f"/proc/self/task/{thread.native_id}/syscall")
        until(lambda: call.read_text().split()[1:2] == [hex(reading)], "the thread reads")

    thread = threading.Thread(target=receive)
    thread.start()
    sent: list[StepCallSites] = []
    finder = call_site_profiler.CallSiteProfiler(sent.append)
    for step in range(1, 4):
        if runs_in_each_step:
            os.write(writing, b"!")
            until(lambda step=step: len(received) == step, "the thread has run")
        wait_until_it_reads()
        finder.on_step_end()
    stack = other_thread_stacks()[thread.ident].frames
    os.close(writing)
    thread.join(10)
    os.close(reading)
    assert is_idle_stack(stack, sent[0].checksums) != runs_in_each_step


def test_a_stack_that_is_missing_or_cut_is_not_usual() -> None:
    program = Program("helper")
    stack = program.run()
    assert not is_usual((), program.sent[0].checksums) and not is_usual(("...", *stack), program.sent[0].checksums)


@pytest.mark.parametrize(("again_s", "profiled", "reports"), [(1800, [2, 3], 1), (0, [2, 3, 5, 6], 2)])
def test_only_a_few_steps_are_profiled(
    monkeypatch: pytest.MonkeyPatch, again_s: float, profiled: list[int], reports: int
) -> None:
    monkeypatch.setattr(call_site_profiler, "PROFILE_INTERVAL_S", again_s)
    program = Program()
    program.run()
    assert (program.profiled, len(program.sent), sys.getprofile()) == (profiled, reports, None)


def test_a_step_with_very_many_calls_is_not_profiled_to_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_site_profiler, "MAX_EVENTS", 3)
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
