"""The device's timeline, with events that the test completes. ``tests/device`` has real collectives."""

import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from lmres.adapters.detectors.watch import timeline
from lmres.adapters.detectors.watch.groups import WatchedGroup
from lmres.adapters.detectors.watch.timeline import WAIT
from lmres.adapters.runtime import cuda_graphs
from tests.unit.adapters.watch_kit import Pages


class Bench:
    """A timeline on a device that completes events only in ``advance``."""

    def __init__(self) -> None:
        self.pages = Pages()
        self.timeline = self.pages.watch.timeline
        self.group = WatchedGroup("0", range(2))
        self.queue: list[Any] = []
        self.calls: list[str] = []
        self.is_broken = False

    def event(self, *, enable_timing: bool) -> Any:
        self.calls.append("create")
        made = SimpleNamespace(elapsed_time=lambda other: 1.0)
        made.record = lambda stream: self._call("record") or self.queue.append(made)
        made.query = lambda: self._call("query") or all(made is not queued for queued in self.queue)
        return made

    def _call(self, name: str) -> None:
        self.calls.append(name)
        if self.is_broken:
            raise RuntimeError("CUDA error: an illegal memory access was encountered")

    def launch(self) -> None:
        watch = self.pages.watch
        number = watch.record_op_entered(self.group, b"allreduce", b"float32[2]", count=1)
        watch.record_op_started(self.group, 0)
        self.timeline.close(self.timeline.launch(3, self.group, number))

    def advance(self, events: int) -> tuple[str, int | None]:
        del self.queue[:events]
        self.timeline.poll()
        view = self.pages.view()
        assert view.device is not None
        return view.device.state, view.groups[0].started


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    made = Bench()
    monkeypatch.setattr(torch.cuda, "Event", made.event)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: "stream")
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: False)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: made.calls.append(f"device {device}"))
    monkeypatch.setattr(timeline, "POLL_S", 3600)
    monkeypatch.setattr(cuda_graphs, "before_recording", [])
    monkeypatch.setattr(cuda_graphs, "after_recording", [])
    yield made
    made.timeline.stop()
    made.pages.close()


def test_the_page_follows_the_device_and_not_the_host(bench: Bench) -> None:
    assert bench.pages.view().device is None
    bench.launch()
    bench.launch()
    seen = [bench.advance(events) for events in (0, 1, 1, 1, 1)]
    assert seen == [("works", 0), ("waits", 1), ("works", 1), ("waits", 2), ("idle", 2)]


def test_the_poller_chooses_the_device_before_its_first_query(bench: Bench) -> None:
    bench.launch()
    bench.advance(2)
    assert bench.calls.index("device 3") < bench.calls.index("query")


def test_a_host_that_blocks_inside_a_call_leaves_its_span_open(bench: Bench) -> None:
    bench.launch()
    span = bench.timeline.open(WAIT)
    assert bench.advance(3) == ("waits", 1)
    bench.timeline.close(span)
    assert bench.advance(1) == ("idle", 1)


def test_a_span_that_is_never_closed_does_not_hold_up_the_others(bench: Bench) -> None:
    bench.launch()
    bench.timeline.open(WAIT, will_close=False)
    bench.launch()
    assert bench.advance(5) == ("idle", 2)


def test_events_are_used_again_and_spans_are_bounded(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline, "MAX_SPANS", 8)
    for _ in range(5):
        for _ in range(20):
            bench.launch()
        bench.advance(16)
    assert bench.calls.count("create") <= 2 * 8 + 1
    assert bench.timeline.dropped == 5 * 12


def graph_class() -> Any:
    def nothing(self: Any) -> None:
        pass

    kind = type("CUDAGraph", (), dict.fromkeys(("capture_begin", "capture_end", "replay"), nothing))
    cuda_graphs.install(SimpleNamespace(CUDAGraph=kind))
    return kind


def test_the_device_is_left_alone_while_a_graph_is_captured(bench: Bench) -> None:
    bench.launch()
    graph = graph_class()()
    graph.capture_begin()
    bench.calls.clear()
    try:
        bench.launch()
        bench.launch()
        bench.timeline.poll()
    finally:
        graph.capture_end()
    assert bench.calls == []
    assert bench.advance(2)[0] == "idle"


@pytest.mark.parametrize("where", ["record", "query"])
def test_an_error_of_the_device_is_said_once_and_not_raised(
    bench: Bench, where: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    if where == "query":
        monkeypatch.setattr(timeline, "POLL_S", 0.001)
    bench.launch()
    bench.is_broken = True
    if where == "query":
        for thread in threading.enumerate():
            if thread.name == "lmres-device":
                thread.join(30)
        assert not bench.timeline.enabled
    bench.launch()
    bench.launch()
    assert capfd.readouterr().err.count("illegal memory access") == 1
    assert bench.advance(2)[0] != "idle"
    assert bench.pages.watch.enabled


def test_an_interrupt_of_the_program_is_passed_on(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*, enable_timing: bool) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(torch.cuda, "Event", interrupted)
        bench.launch()
    bench.launch()
    assert bench.advance(2) == ("idle", 2)
