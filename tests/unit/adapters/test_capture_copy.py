"""Copy in the background: a copy is complete, or it is reported as torn."""

import gc
import mmap
import os
import threading
import weakref
from collections.abc import Callable
from dataclasses import replace

import pytest
import torch
import xxhash
from torch import nn

from lmres.adapters.capture import copy as under_test
from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.copy import Copier, PendingCopy
from lmres.adapters.capture.layout import plan_layout
from lmres.adapters.capture.state import TrainingState
from lmres.errors import CaptureError
from lmres.system import linux
from tests.support.messages import mentions
from tests.unit.adapters import capture_kit as kit


class Slot:
    """A program with one slot to copy into."""

    def __init__(self, model: nn.Module | None = None, **options: bool) -> None:
        self.model = model or nn.Sequential(nn.Linear(40, 40), nn.Linear(40, 40))
        self.state = TrainingState(roots=(self.model,))
        layout = plan_layout(collect(self.state))
        self.shared, self.own = memoryview(bytearray(layout.shared_bytes)), memoryview(bytearray(layout.own_bytes))
        self.copier = Copier(**options)

    def start(self) -> PendingCopy:
        snapshot = collect(self.state)
        return self.copier.start(snapshot, plan_layout(snapshot), shared=self.shared, own=self.own)

    def first(self) -> torch.Tensor:
        return next(self.model.parameters())


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Hold back the thread's copies until this event is set."""
    go = threading.Event()
    real = under_test._copy

    def slow(into: list, tensors: list, **how: bool) -> None:
        if threading.current_thread() is not threading.main_thread():
            assert go.wait(60)
        real(into, tensors, **how)

    monkeypatch.setattr(under_test, "_copy", slow)
    return go


@pytest.fixture
def slot() -> Slot:
    return Slot()


def test_a_copy_runs_in_the_background_and_is_complete(slot: Slot, held: threading.Event) -> None:
    pending = slot.start()
    assert not pending.done
    slot.model(torch.ones(2, 40)).sum().backward()
    held.set()
    pending.before_step()
    assert pending.done
    copied = pending.finish()
    assert (copied.torn_reason, copied.finite) == ("", True)
    assert copied.blocking_ms > 0
    kit.from_bytes(TrainingState(roots=(Slot().model,)), (bytes(slot.own), bytes(slot.shared)))


def test_a_fleeting_item_of_the_shared_part_is_copied_at_once(slot: Slot, held: threading.Event) -> None:
    snapshot, before = collect(slot.state), slot.first().detach().clone()
    snapshot = replace(snapshot, shared=(replace(snapshot.shared[0], is_volatile=True), *snapshot.shared[1:]))
    pending = slot.copier.start(snapshot, plan_layout(snapshot), shared=slot.shared, own=slot.own)
    slot.first().detach().zero_()
    held.set()
    assert not pending.finish().torn_reason
    kit.from_bytes(slot.state, (bytes(slot.own), bytes(slot.shared)))
    assert torch.equal(slot.first(), before)


def test_the_own_part_is_copied_at_once(held: threading.Event) -> None:
    slot = Slot(kit.Net())
    pending = slot.start()
    layout = plan_layout(collect(slot.state))
    own = bytes(slot.own)
    slot.model.norm.running_mean.add_(1)
    held.set()
    pending.finish()
    assert bytes(slot.own) == own
    assert own.startswith(layout.header[:8])


def test_a_change_during_the_copy_tears_it_and_ends_background_copies(slot: Slot, held: threading.Event) -> None:
    pending = slot.start()
    with torch.no_grad():
        slot.first().add_(1)
    held.set()
    assert mentions(pending.finish().torn_reason, "'r0.p.0.weight'", "changed")
    assert slot.copier.blocking
    again = slot.start()
    slot.first().data.add_(1)
    assert again.finish().torn_reason == ""


@pytest.mark.parametrize("earlier", [0, under_test.FULL_CHECK_EVERY])
def test_an_untracked_change_is_found_in_the_first_copy(slot: Slot, held: threading.Event, earlier: int) -> None:
    held.set()
    for _ in range(earlier):
        assert not slot.start().finish().torn_reason
    pending = slot.start()
    pending.join()
    slot.first().data[3, 3] += 1
    assert "not track" in pending.finish().torn_reason


def test_an_untracked_change_that_comes_before_the_thread_is_found(slot: Slot, held: threading.Event) -> None:
    """As in a loop that clips its weights first. The copy then equals the source, but not the copies of other ranks."""
    pending = slot.start()
    slot.first().data[3, 3] += 1
    held.set()
    assert "not track" in pending.finish().torn_reason


def test_an_untracked_change_of_a_whole_parameter_is_found_in_any_copy(slot: Slot, held: threading.Event) -> None:
    held.set()
    assert not slot.start().finish().torn_reason
    pending = slot.start()
    slot.first().data.mul_(0.5)
    assert "not track" in pending.finish().torn_reason


def test_an_untracked_change_of_one_element_of_a_bias_is_found_in_any_copy() -> None:
    model = nn.Linear(2, 1000)
    slot = Slot(model)
    assert not slot.start().finish().torn_reason
    pending = slot.start()
    model.bias.data[-1] = -torch.inf
    assert "not track" in pending.finish().torn_reason


def test_nan_values_do_not_count_as_changes(slot: Slot, held: threading.Event) -> None:
    slot.first().data[0, 0] = float("nan")
    held.set()
    copied = slot.start().finish()
    assert (copied.torn_reason, copied.finite) == ("", False)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.complex64])
@pytest.mark.parametrize(
    ("value", "finite"),
    [(1.0, True), (6e4, True), (float("inf"), False), (float("-inf"), False), (float("nan"), False)],
)
def test_parameters_must_be_finite(dtype: torch.dtype, value: float, finite: bool) -> None:
    model = nn.Module()
    model.a = nn.Parameter(torch.full((70,), value, dtype=dtype))
    model.b = nn.Parameter(torch.ones(3))
    model.c = nn.Parameter(torch.ones(3, dtype=torch.int64), requires_grad=False)
    assert Slot(model).start().finish().finite == finite


def test_overflowing_sums_and_eight_bit_values_are_checked() -> None:
    model = nn.Module()
    model.a = nn.Parameter(torch.full((100,), 3e38))
    model.b = nn.Parameter(torch.ones(9).to(torch.float8_e4m3fn), requires_grad=False)
    assert Slot(model).start().finish().finite
    model.b.data = torch.full((9,), float("nan")).to(torch.float8_e4m3fn)
    assert not Slot(model).start().finish().finite


def test_buffers_may_be_infinite() -> None:
    model = nn.Linear(2, 2)
    model.register_buffer("mask", torch.full((3,), float("-inf")))
    assert Slot(model).start().finish().finite


def test_a_slot_that_is_too_small_is_refused(slot: Slot) -> None:
    slot.shared = slot.shared[:-1]
    with pytest.raises(CaptureError, match="state needs"):
        slot.start()


def test_a_read_only_slot_is_refused(slot: Slot) -> None:
    slot.own = slot.own.toreadonly()
    with pytest.raises(CaptureError):
        slot.start()


def test_one_copy_at_a_time(slot: Slot, held: threading.Event) -> None:
    pending = slot.start()
    with pytest.raises(CaptureError, match="previous snapshot copy"):
        slot.start()
    held.set()
    pending.finish()
    slot.start().finish()


def test_an_error_in_the_thread_is_raised_by_finish(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(_: object) -> bool:
        raise RuntimeError("no more memory")

    monkeypatch.setattr(under_test, "is_finite", broken)
    slot = Slot()
    pending = slot.start()
    pending.before_step()
    with pytest.raises(CaptureError, match="no more memory"):
        pending.finish()


def test_finish_can_be_called_twice(slot: Slot) -> None:
    pending = slot.start()
    assert pending.finish().torn_reason == pending.finish().torn_reason == ""


def test_a_new_copy_can_start_before_the_old_memory_is_released() -> None:
    slot, busy = Slot(), threading.Event()
    slot.start()
    slot.copier.executor.submit(busy.wait)
    slot.copier.release_buffers_async()
    pending = slot.start()
    busy.set()
    assert pending.finish().torn_reason == ""


@pytest.mark.parametrize("end", [PendingCopy.finish, lambda pending: None], ids=["finished", "given up"])
def test_memory_can_be_unmapped_after_its_references_are_dropped(
    slot: Slot, end: Callable[[PendingCopy], object]
) -> None:
    descriptor = linux.memfd_create("test")
    os.ftruncate(descriptor, len(slot.shared))
    mapped = mmap.mmap(descriptor, len(slot.shared))
    os.close(descriptor)
    slot.shared = memoryview(mapped)
    pending = slot.start()
    end(pending)
    slot.copier.release_buffers()
    slot.shared.release()
    del pending
    gc.collect()
    mapped.close()


def test_a_finished_copy_keeps_no_tensor_alive(slot: Slot) -> None:
    pending = slot.start()
    gone = weakref.ref(slot.model)
    pending.finish()
    slot.model = None
    slot.state = TrainingState()
    gc.collect()
    assert gone() is None


def test_the_number_of_remembered_slots_is_limited(slot: Slot) -> None:
    for _ in range(3 * under_test.MAX_CACHED_BUFFERS):
        slot.shared = memoryview(bytearray(len(slot.shared)))
        slot.start().finish()
    assert len(slot.copier._view_cache) <= under_test.MAX_CACHED_BUFFERS + 1


def test_a_replica_that_stores_nothing_has_the_checksum_of_one_that_does(slot: Slot) -> None:
    snapshot = collect(slot.state)

    def start(shared: memoryview) -> PendingCopy:
        layout, stores = plan_layout(snapshot), len(shared) > 0
        return Copier().start(snapshot, layout, shared=shared, own=slot.own, stores_shared=stores, wants_checksum=True)

    stored, nothing = start(slot.shared).finish(), memoryview(bytearray())
    assert stored.checksum == xxhash.xxh3_128_hexdigest(slot.shared[: plan_layout(snapshot).shared_bytes])
    assert start(nothing).finish().checksum == stored.checksum
    pending = start(nothing)
    pending.join()
    slot.first().data += 1
    assert "not track" in pending.finish().torn_reason
    assert start(nothing).finish().checksum != stored.checksum


def test_parameters_of_inference_mode() -> None:
    with torch.inference_mode():
        model = nn.Linear(3, 3)
    slot = Slot(model)
    assert slot.start().finish().torn_reason == ""
    kit.from_bytes(slot.state, (bytes(slot.own), bytes(slot.shared)))
