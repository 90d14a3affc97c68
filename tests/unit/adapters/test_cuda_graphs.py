"""Steps recorded in a CUDA graph: each replay counts as a step, and our code does not run while a graph is recorded."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.runtime.steps import StepCounter
from lmres.adapters.steps.graphed_steps import GraphedSteps
from lmres.adapters.steps.listeners import StepListener
from lmres.autoresume.program.engine import ProgramEngine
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
    monkeypatch.setattr(cuda_graphs, "after_recording", [])
    cuda_graphs.install(SimpleNamespace(CUDAGraph=kind))  # type: ignore[arg-type]
    yield kind()
    assert not cuda_graphs.is_recording()


def test_replays_count_as_steps(graph: Graph) -> None:
    page, first = bytearray(PAGE_BYTES), object()
    counter = StepCounter(SimpleNamespace(page=page, attached=False), lambda step: None)  # type: ignore[arg-type]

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


def test_a_replay_repeats_the_recorded_events_around_its_launch(graph: Graph) -> None:
    """The snapshot must be complete before the launch changes the parameters, and the loss exists only after it."""
    steps: list[int] = []
    engine = ProgramEngine(resume_step=0, on_step=steps.append, on_problem=pytest.fail)
    events = ("on_forward", "before_update", "on_backward", "on_step")
    methods = {name: lambda *_, name=name, **__: graph.done.append(name) for name in events}
    engine.listeners.add(type("Recorder", (StepListener,), {"is_always_due": True, **methods})())
    engine.start_protection(Mock())
    GraphedSteps(engine).install()
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())

    graph.capture_begin()
    engine.on_forward(model, ((), {}))
    engine.on_backward([torch.ones(())], accumulates_grad=True)
    engine.before_step(optimizer)
    engine.attempted(optimizer)
    graph.capture_end()
    assert graph.done == ["begin", "end"] and steps == []
    graph.replay()
    graph.replay()
    assert graph.done[2:] == ["on_forward", "before_update", "replay", "on_backward", "on_step"] * 2
    assert steps == [1, 2]
