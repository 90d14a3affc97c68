"""``lmres.enable``: arguments, messages, which steps are kept, and when a loop iteration ends."""

import os
import shutil
import subprocess
import sys
import threading
import warnings
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import lmres
from lmres.autoresume.enabled.follower import trace_iteration_end
from lmres.autoresume.interpose.tracing import Tracing, gettrace
from lmres.enabled import files
from lmres.enabled.files import RETENTION, checkpoint_interval
from lmres.enabled.reading import RUN_ID, complete_keys
from lmres.errors import ConfigError
from lmres.gemini.files import write
from lmres.gemini.files.layout import run_folder
from tests.contract.gemini.durable_kit import make
from tests.support.messages import mentions
from tests.unit.autoresume.enable_kit import (
    Program,
    again,
    fixture_new_process,  # noqa: F401
    saved,
    written,
)

# -- arguments


def test_arguments_of_another_kind(tmp_path: Path) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for wrong in (None, [], [model, 3], optimizer):
        with pytest.raises(TypeError, match=r"model.*Module.*found"):
            lmres.enable(wrong, optimizer, tmp_path)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="optimizer: expected Optimizer"):
        lmres.enable(model, [model], tmp_path)  # type: ignore[list-item]
    assert lmres.session() is None


def test_a_second_call_is_refused(tmp_path: Path) -> None:
    program = Program(tmp_path)
    assert lmres.session() is program.session
    with pytest.raises(ValueError, match="in one call"):
        Program(tmp_path)


def test_several_ranks_need_a_process_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORLD_SIZE", "4")
    with pytest.raises(ConfigError, match=r"4 ranks.*init_process_group"):
        Program(tmp_path)


def test_a_directory_that_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"/file.*Not a directory"):
        Program(tmp_path / "file")


def test_another_program_in_the_same_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = run_folder(tmp_path, RUN_ID)
    folder.mkdir()
    holds = (
        "import fcntl, sys; f = open(sys.argv[1], 'a'); fcntl.lockf(f, fcntl.LOCK_EX); print(1, flush=True); input()"
    )
    command = [sys.executable, "-c", holds, str(folder / files.LOCK_NAME)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        assert other.stdout.readline()
        with monkeypatch.context() as patch, pytest.raises(ConfigError, match="own directory"):
            patch.setattr(files, "LOCK_TIMEOUT_S", 0.0)
            Program(tmp_path)
        threading.Timer(0.2, other.kill).start()
        Program(tmp_path).train(1)


# -- saving and restoring


def test_the_program_continues_where_it_was(tmp_path: Path) -> None:
    program = Program(tmp_path)
    program.train(5)
    state = program.state()
    program = again(tmp_path)
    assert (program.session.resume_step, program.session.generation) == (5, 1)
    assert program.state() == state


def test_a_damaged_state_is_passed_over(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Program(tmp_path).train(3)
    written()
    (damaged,) = run_folder(tmp_path, RUN_ID).glob("step-*3-*/*.safetensors")
    data = bytearray(damaged.read_bytes())
    data[-1] ^= 1
    damaged.write_bytes(data)
    assert again(tmp_path).session.resume_step == 2
    assert mentions(capsys.readouterr().err, str(damaged), "has changed", "Step 2 is used instead of step 3")
    assert saved(tmp_path) == [2]


def test_another_model_is_refused_and_the_state_stays(tmp_path: Path) -> None:
    Program(tmp_path).train(2)
    written().detach()
    model = torch.nn.Linear(4, 3)
    with pytest.raises(ConfigError, match=r"step 2\b.*restored.*float32 \[2, 4\]"):
        lmres.enable(model, torch.optim.Adam(model.parameters()), tmp_path)
    assert saved(tmp_path) == [2, 1]


def test_a_failure_is_said_once_and_training_continues(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    program = Program(tmp_path)
    folder = run_folder(tmp_path, RUN_ID)
    shutil.rmtree(folder)
    folder.touch()
    program.train(4)
    written()
    assert capsys.readouterr().err.count("failed to save a checkpoint") == 1
    folder.unlink()
    program.train(5)
    again(tmp_path)
    assert saved(tmp_path) == [5]


def test_a_disk_with_room_for_two_states(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    program = Program(tmp_path)
    program.train(1)
    written()

    def used() -> int:
        return sum(file.stat().st_size for file in tmp_path.rglob("*.safetensors"))

    room = 5 * used() // 2
    monkeypatch.setattr(write, "_free_bytes", lambda _: room - used())
    program.train(5)
    written()
    assert saved(tmp_path) == [5, 4]
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(("value", "is_saved"), [(-torch.inf, True), (torch.nan, False)])
def test_an_infinite_parameter_is_saved_and_nan_is_not(tmp_path: Path, value: float, is_saved: bool) -> None:
    program = Program(tmp_path)
    next(program.model.parameters()).data.view(-1)[0] = value
    for _ in range(3):
        program.optimizer.step()
    written()
    assert bool(saved(tmp_path)) == is_saved


def test_a_step_that_the_scaler_skips_is_counted(tmp_path: Path) -> None:
    program = Program(tmp_path)
    scaler = torch.amp.GradScaler("cpu")
    for factor in (1.0, float("inf"), 1.0):
        program.optimizer.zero_grad()
        scaler.scale(factor * program.model(torch.ones(4)).sum()).backward()
        scaler.step(program.optimizer)
        scaler.update()
    assert program.session.step == 3
    assert program.session.protected


def test_a_forked_child_is_not_traced(tmp_path: Path) -> None:
    """A data loader may start its processes before the iteration ends. Tracing would slow them down until they end."""
    program, tracer = Program(tmp_path), gettrace()
    for _ in range(1):
        program.optimizer.step()
        assert gettrace() is not tracer
        child = os.fork()
        if child == 0:
            os._exit(gettrace() is not tracer)
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.slow
def test_a_compiled_step_without_warnings(tmp_path: Path) -> None:
    program = Program(tmp_path)

    @torch.compile(backend="eager")
    def step() -> None:
        program.optimizer.step()

    with warnings.catch_warnings(record=True) as found:
        for _ in range(3):
            program.model(torch.ones(4)).sum().backward()
            program.session.checkpoint()
            step()
    written()
    assert saved(tmp_path) == [3, 2]
    assert [str(each.message) for each in found if "Dynamo" in str(each.message)] == []


class Wrapper(torch.optim.Optimizer):
    """Wraps an optimizer as Accelerate does: without a base class that is initialised."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = optimizer

    def step(self) -> None:  # type: ignore[override]
        self.optimizer.step()


def test_an_optimizer_in_a_wrapper(tmp_path: Path) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = Wrapper(torch.optim.SGD(model.parameters()))
    session = lmres.enable(model, [optimizer], tmp_path)
    optimizer.step()
    assert session.step == 1


def test_without_a_loop_it_says_that_no_state_is_saved(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    program = Program(tmp_path)
    program.optimizer.step()
    program.optimizer.step()
    assert mentions(capsys.readouterr().err, "no checkpoint", "optimizer.step()", "loop")


# -- which steps, how often


def test_complete_steps_and_those_that_are_kept() -> None:
    copies = [
        make(step=step, rank=rank).image for step in range(1, 9) for rank in range(2) if rank or step not in (6, 8)
    ]
    assert [key.step for key in complete_keys(copies)] == [7, 5, 4, 3, 2, 1]
    assert [key.step for key in RETENTION.recent(complete_keys(copies), [copy.key for copy in copies])] == [8, 7, 5]
    assert complete_keys([replace(copy, topology="3 ranks") for copy in copies]) == []


@pytest.mark.parametrize(("write_s", "steps"), [(0.0, 1), (0.1, 1), (0.11, 2), (1.0, 16), (6.4, 64)])
def test_writing_takes_at_most_a_tenth_of_the_time(write_s: float, steps: int) -> None:
    assert checkpoint_interval(write_s=write_s, step_s=1.0) == steps


# -- iterations


class Loops:
    """Loops in which ``step`` stands for the optimizer's step. ``log`` shows in which order things happen."""

    def __init__(self) -> None:
        self.log: list[str] = []
        self.rounds = Tracing()

    def step(self) -> None:
        self.log.append("s")
        trace_iteration_end(self.rounds, lambda: self.log.append("|"))

    def one_round(self) -> None:
        self.log.append("d")
        self.step()
        self.log.append("a")

    def plain(self) -> None:
        for _ in range(2):
            self.log.append("d")
            self.step()
            self.log.append("a")

    def in_a_function(self) -> None:
        for _ in range(2):
            self.one_round()
            self.log += list("xy")

    def endless(self) -> None:
        while True:
            self.one_round()
            if len(self.log) > 4:
                break

    def epochs(self) -> None:
        for _ in range(2):
            for _ in iter("ab"):
                self.one_round()
            self.log.append("e")

    def accumulating(self) -> None:
        for number in range(4):
            self.log.append("d")
            if number % 2:
                self.step()

    def several_optimizers(self) -> None:
        for _ in range(2):
            for number in range(2):
                if number == 1:
                    self.step()
            self.log.append("a")

    def no_loop(self) -> None:
        deque(map(Loops.one_round, [self, self]))


@pytest.mark.parametrize(
    ("loop", "log"),
    [
        (Loops.plain, "dsa|dsa|"),
        (Loops.in_a_function, "dsaxy|dsaxy|"),
        (Loops.endless, "dsa|dsa"),
        (Loops.epochs, "dsa|dsa|e|dsa|dsa|e|"),
        (Loops.accumulating, "dds|dds|"),
        (Loops.several_optimizers, "s|a|s|a|"),
        (Loops.no_loop, "dsadsa"),
    ],
)
def test_the_end_of_an_iteration(loop: Callable[[Loops], None], log: str) -> None:
    loops, tracer = Loops(), sys.gettrace()
    loop(loops)
    loops.rounds.stop()
    assert "".join(loops.log) == log
    assert sys.gettrace() is tracer
