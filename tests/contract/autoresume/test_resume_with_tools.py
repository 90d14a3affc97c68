"""Debuggers, tracers and profilers work before, during and after a resume, and the resume stays exact."""

import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.resume_kit import Life, Nursery, Trial

STEP = 5
"""In the second of three epochs."""


@pytest.fixture
def metrics() -> Iterator[socket.socket]:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.setblocking(False)
        yield server


def received(server: socket.socket) -> list[int]:
    found = []
    while True:
        try:
            found.append(int(server.recv(16)))
        except BlockingIOError:
            return found


def resumed_with(tool: str, nursery: Nursery, folder: Path, metrics: socket.socket) -> tuple[Life, Life]:
    """Return the run without lmres and the resumed one."""
    trial = Trial(nursery, folder, "with_tools.py", tool, env={"METRICS_PORT": str(metrics.getsockname()[1])})
    clean = trial.clean()
    recorded = trial.recorded(STEP)
    assert recorded.out == clean.out
    assert received(metrics) == [0, 1, 2] * 2
    resumed = trial.resumed(STEP)
    assert resumed.codes == [0], (resumed.noted("failure"), resumed.err)
    assert resumed.level == ("exact", "")
    assert resumed.last_words == clean.last_words
    assert received(metrics) == [2], "the code that a resume runs again must send nothing"
    return clean, resumed


@pytest.mark.parametrize("tool", ["tracer", "coverage", "setprofile", "cProfile", "torch.profiler"])
def test_a_tool_that_starts_in_the_setup_sees_the_whole_program(
    nursery: Nursery, tmp_path: Path, metrics: socket.socket, tool: str
) -> None:
    clean, resumed = resumed_with(tool, nursery, tmp_path, metrics)
    assert "seen ['last', 'prepare', 'report']" in clean.out[0]
    assert resumed.out == clean.out


@pytest.mark.parametrize(
    ("place", "last_stops"),
    [("setup", [0]), ("epoch", [6]), ("forward", [7]), ("after step", [5, 6, 7, 8])],
)
def test_a_breakpoint_stops_in_the_program(
    nursery: Nursery, tmp_path: Path, metrics: socket.socket, place: str, last_stops: list[int]
) -> None:
    tool = "pdb after step" if place == "after step" else f"pdb in {place}"
    _, resumed = resumed_with(tool, nursery, tmp_path, metrics)
    stops = [int(each) for each in re.findall(r"\('at', (\d+)\)", resumed.out[0])]
    assert stops[-len(last_stops) :] == last_stops
    assert place == "epoch" or stops == last_stops  # a resume runs the head of an outer loop again
    assert {Path(each).name for each in re.findall(r"> (\S+)\(\d+\)", resumed.out[0])} == {"with_tools.py"}
