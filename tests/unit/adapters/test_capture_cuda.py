"""Copy from a device: check the order of the queued work, and the results of the checks.

``tests/gpu.sh`` runs the same on a real device. Here streams and events only record their order, and two-dimensional
tensors count as being on a device.
"""

from __future__ import annotations

import contextlib
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from lmres.adapters.capture import copy, copy_cuda, fingerprint
from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.image import plan_layout
from lmres.adapters.capture.state import State
from tests.unit.adapters import capture_kit as kit

WAITED_MS = 3_600_000.0
"""What the fake device says it has waited. No real time in a test comes near it."""


class Device:
    """A fake for ``torch.cuda`` in the module."""

    def __init__(self) -> None:
        self.order: list[str] = []
        self.is_done = True
        self.registers = 0
        program, made = self._stream("program"), self._stream("ours")
        device = self

        class Event:
            def __init__(self, enable_timing: bool = False) -> None:
                self.name = ""

            def record(self, stream: Any) -> None:
                self.name = f"event {len(device.order)}"
                device.order.append(f"{stream.name} records {self.name}")

            def query(self) -> bool:
                return device.is_done

            def synchronize(self) -> None:
                device.order.append(f"the host waits for {self.name}")

            def elapsed_time(self, other: object) -> float:
                return WAITED_MS

        self.Event = Event
        self.Stream = lambda _: made
        self.current_stream = lambda _: program
        self.stream = self.device = lambda _: contextlib.nullcontext()
        self.pinned: set[int] = set()

    def _stream(self, name: str) -> Any:
        return SimpleNamespace(name=name, wait_event=lambda event: self.order.append(f"{name} waits for {event.name}"))

    def cudart(self) -> Any:
        def register(at: int, size: int, flags: int) -> int:
            if self.registers == 0:
                self.pinned.add(at)
            return self.registers

        return SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=self.pinned.remove)


@pytest.fixture
def device(monkeypatch: pytest.MonkeyPatch) -> Device:
    made = Device()
    monkeypatch.setattr(copy_cuda, "cuda", made)
    monkeypatch.setattr(copy_cuda, "_fetch", torch.clone)  # pinned memory needs a device
    monkeypatch.setattr(copy, "on_device", lambda tensor: tensor.dim() == 2)
    return made


class Program:
    """Matrices on the device, vectors on the host."""

    def __init__(self) -> None:
        self.model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
        self.state = State(roots=(self.model,))
        self.snapshot = collect(self.state)
        self.layout = plan_layout(self.snapshot)
        self.shared, self.own = (memoryview(bytearray(n)) for n in (self.layout.shared_bytes, self.layout.own_bytes))
        self.copier = copy.Copier()

    def start(self) -> copy.Pending:
        return self.copier.start(self.snapshot, self.layout, shared=self.shared, own=self.own)


def test_only_the_device_waits(device: Device) -> None:
    program = Program()
    device.is_done = False
    for _ in range(copy.FULL_CHECKS_FIRST):
        program.start().finish()
    device.order.clear()
    pending = program.start()
    pending.before_step()
    assert not pending.done
    assert device.order == [
        "program records event 0",
        "ours waits for event 0",
        "ours records event 2",
        "program records event 3",
        "program waits for event 2",
        "program records event 5",
    ]
    copied = pending.finish()
    assert device.order[6:] == ["the host waits for event 5"]
    assert (copied.torn, copied.finite, copied.all_finite) == ("", True, True)
    assert copied.blocking_ms >= WAITED_MS
    twin = Program()
    kit.from_bytes(twin.state, (bytes(program.own), bytes(program.shared)))
    assert all(map(torch.equal, twin.model.parameters(), program.model.parameters()))


def test_a_copy_that_ends_before_the_step_does_not_block(device: Device) -> None:
    program = Program()
    for _ in range(copy.FULL_CHECKS_FIRST):
        program.start().finish()
    pending = program.start()
    pending.before_step()
    assert pending.done
    assert pending.finish().blocking_ms < WAITED_MS


def test_an_untracked_change_is_found_on_the_device(device: Device) -> None:
    program = Program()
    pending = program.start()
    pending._join()
    program.model[1].weight.data[3, 3] += 1
    assert "not track" in pending.finish().torn
    assert program.copier.blocking
    assert program.start().finish().torn == ""


@pytest.mark.parametrize("place", ["weight", "bias"])
def test_values_that_are_not_finite_are_found_on_device_and_host(device: Device, place: str) -> None:
    program = Program()
    getattr(program.model[0], place).data.view(-1)[0] = float("inf")
    assert not program.start().finish().finite


@pytest.mark.parametrize("refused", [0, 1])
def test_memories_are_pinned_once_in_the_background(device: Device, refused: int) -> None:
    """If pinning fails, the copies still work, but slower."""
    program = Program()
    device.registers = refused
    assert not program.copier.prepare_for(program.snapshot, program.shared, program.own)
    program.copier.thread.submit(lambda: None).result(30)
    assert program.copier.prepare_for(program.snapshot, program.shared, program.own)
    assert len(device.pinned) == (0 if refused else 2)
    assert program.copier._pins is not None and program.copier._pins.refused == 2 * refused
    assert program.start().finish().torn == ""
    program.copier.forget()
    assert device.pinned == set()


def test_a_state_on_the_host_needs_no_preparation() -> None:
    program = Program()
    assert program.copier.prepare_for(program.snapshot, program.shared, program.own)


def test_a_fingerprint_does_not_wait_for_the_device(device: Device, monkeypatch: pytest.MonkeyPatch) -> None:
    program = Program()
    sample = fingerprint.Sample((program.model,))
    expected = sample.number()
    monkeypatch.setattr(fingerprint, "on_device", lambda tensor: True)
    device.is_done = False
    late = sample.read()
    assert isinstance(late, fingerprint.Late) and not late.is_there
    assert not any("waits" in event for event in device.order)
    with torch.no_grad():
        program.model[0].weight.add_(1)
    assert sample.number() != expected, "the device has come to the next step"
    assert late.number() == expected
