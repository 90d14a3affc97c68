"""Steps recorded in a CUDA graph: each replay counts as a step, and our code does not run while a graph is recorded."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.runtime.steps import StepCounter
from lmres.link.page import COUNTERS, COUNTERS_OFFSET, PAGE_BYTES


class Graph:
    """Behaves like torch's class, without a device."""

    def __init__(self) -> None:
        self.done: list[str] = []

    def capture_begin(self) -> None:
        self.done.append("begin")

    def capture_end(self) -> None:
        self.done.append("end")

    def replay(self) -> None:
        self.done.append("replay")


@pytest.fixture
def graph(monkeypatch: pytest.MonkeyPatch) -> Iterator[Graph]:
    kind: Any = type("CUDAGraph", (Graph,), {})
    monkeypatch.setattr(cuda_graphs, "before_recording", [])
    cuda_graphs.install(SimpleNamespace(CUDAGraph=kind))  # type: ignore[arg-type]
    yield kind()
    assert not cuda_graphs.is_recording()


def test_replays_count_as_steps(graph: Graph) -> None:
    page, first = bytearray(PAGE_BYTES), object()
    counter = StepCounter(SimpleNamespace(page=page, attached=False), lambda: None)  # type: ignore[arg-type]

    def steps() -> int:
        return int(COUNTERS.unpack_from(page, COUNTERS_OFFSET)[0])

    for _ in range(3):
        counter.on_optimizer_step(first)
    cuda_graphs.before_recording.append(lambda: graph.done.append("ours is over"))
    graph.capture_begin()
    counter.on_optimizer_step(first)
    graph.capture_end()
    assert steps() == 3
    for _ in range(4):
        graph.replay()
    assert steps() == 7
    assert graph.done == ["ours is over", "begin", "end", *["replay"] * 4]


class Thing(torch.nn.Module):
    """A model or an optimizer."""


def test_recorded_steps_end_the_protection_but_count(graph: Graph) -> None:
    """A recorded forward is not a step boundary. Recorded steps end the protection, but are still counted."""
    steps: list[int] = []
    problems: list[str] = []
    engine = ProgramEngine(resume_step=0, on_step=steps.append, on_problem=problems.append)
    engine.set_checkpointer(checkpointer := Mock(**{"needs_loop_head.return_value": False}))
    model, optimizer = Thing(), Thing()
    engine.on_forward(model, ((), {}))
    engine.attempted(optimizer)
    graph.capture_begin()
    engine.on_forward(model, ((), {}))
    assert not checkpointer.on_boundary.called and problems == []
    engine.before_step()
    engine.attempted(optimizer)
    graph.capture_end()
    assert "CUDA graph" in problems[0] and engine.checkpointer is None
    graph.replay()
    graph.replay()
    assert steps == [1, 2, 3]
