"""``captures.py CASE``: capture and restore on the device. Each case asserts what it expects."""

import mmap
import random
import sys
import threading
import time
from functools import partial
from unittest import mock

import fakecuda
import torch
from torch import nn

from lmres.adapters.capture import async_reads, copy_cuda, fingerprint, pinning, transfer
from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.copy import Copier
from lmres.adapters.capture.layout import plan_layout, read
from lmres.adapters.capture.restore import apply
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.tensors import DTYPES, as_bytes, is_finite, view_as_bits
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.walk import walk
from lmres.adapters.variables.write_tensors import TensorWriter
from lmres.adapters.verification.step_hashes import hash_batch
from lmres.errors import CaptureError

CASES = {}
PIECE = 64 << 10


def case(function):
    CASES[function.__name__] = function
    return function


def holder(*tensors):
    return nn.ParameterList(nn.Parameter(tensor, requires_grad=False) for tensor in tensors)


def host(tensor):
    return view_as_bits(tensor.detach().cpu().contiguous())


def refuses(kind, call):
    try:
        call()
    except kind:
        return True
    return False


class Slot:
    """Captures one state into the same pinned memory, again and again."""

    def __init__(self, state, *, is_pinned=True):
        self.state, self.collector, self.copier = state, Collector(), Copier()
        self.shared, self.own = (memoryview(mmap.mmap(-1, 8 << 20)) for _ in range(2))
        self.copier.prepare_for(Collector().collect(state, []))
        if is_pinned:
            self.copier.set_buffers([self.shared, self.own])
            self.copier._wait_for_threads()

    def start(self, **how):
        self.guesses = []
        snapshot = self.collector.collect(self.state, self.guesses)
        self.layout = plan_layout(snapshot)
        return self.copier.start(snapshot, self.layout, shared=self.shared, own=self.own, **how)

    def hold_stream(self):
        with torch.cuda.stream(self.copier._stream_for(torch.device("cuda", 0))):
            return fakecuda.hang()

    def image(self):
        return read(self.own[: self.layout.own_bytes], self.shared[: self.layout.shared_bytes])


def until(condition, what):
    end_s = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < end_s, f"waited in vain until {what}"
        time.sleep(0.002)


@case
def a_copy_after_an_error_of_nccl_is_not_used():
    torch.distributed.init_process_group("nccl", store=torch.distributed.HashStore(), rank=0, world_size=1)
    slot = Slot(TrainingState(roots=(holder(torch.ones(8).cuda()),)))
    assert not slot.start().finish().torn_reason
    pending = slot.start()
    fakecuda.nccl.communicator.nccl_of(torch.distributed.group.WORLD)._watchdog.error = "COMM_ERROR"
    assert "NCCL has failed" in pending.finish().torn_reason


def of_many_pieces():
    """Return a state whose tensors lie across the borders of the pinned pieces, in each way that they are copied."""
    transfer.PIN_BYTES = fakecuda.pinned.MOST_BYTES = PIECE
    pinning.PAUSE_S = 0.001
    tensors = torch.randn(70_001), torch.randn(300, 301).t(), torch.randn(50_003).half(), torch.randn(7).double()
    own = {"plain": torch.randn(40_001).cuda(), "turned": torch.randn(200, 201).cuda().t()}
    return TrainingState(roots=(holder(*(each.cuda() for each in tensors)),), extra_tensors=own)


def is_copied(slot):
    names = {f"r0.p.{at}": each for at, each in enumerate(slot.state.roots[0])}
    names |= {f"x.{name}": each for name, each in slot.state.extra_tensors.items()}
    return all(torch.equal(view_as_bits(slot.image().tensors[name]), host(each)) for name, each in names.items())


def added_peak(work):
    """Return the most memory that this work needs, as a share of the memory in use."""
    torch.cuda.synchronize()
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    work()
    return torch.cuda.max_memory_allocated() / before - 1


@case
def no_large_temporary():
    def made():
        channels_last = torch.randn(64, 64, 8, 8).contiguous(memory_format=torch.channels_last)
        odd = torch.randn(300_001).bfloat16().cuda()[1:]
        narrow = torch.randn(1 << 19).to(torch.float8_e4m3fn).cuda()
        model = holder(channels_last.cuda(), odd, narrow, torch.randn(512, 512).cuda())
        average = holder(torch.randn(1 << 17).cuda())
        return TrainingState(
            roots=(model,), extra_tensors={"t": torch.randn(400, 400).cuda().t()}, states={"a": average}
        )

    def tensors(state):
        return [*state.roots[0], *state.states["a"], state.extra_tensors["t"]]

    slot = Slot(made())
    assert added_peak(lambda: slot.start().finish()) < 0.02
    assert added_peak(lambda: fingerprint.fingerprint(slot.state.roots)) < 0.02
    assert fakecuda.stats["unregistered"] == 0
    expected, image = list(map(host, tensors(slot.state))), slot.image()
    slot.state = None
    slot.collector.clear_cache()
    twin = made()
    assert added_peak(lambda: apply(twin, image)) < 0.02
    assert all(map(torch.equal, map(host, tensors(twin)), expected))


@case
def a_bundle_needs_no_memory_on_the_device():
    for count, size in ((300, 512), (64, 1 << 14)):
        values, baseline, walks = torch.randn(count, size), Baseline(), []
        walk({}, baseline)
        tensors = [row.cuda() for row in values]
        assert added_peak(lambda: walks.append(walk({"tensors": tensors}, baseline))) < 0.02  # noqa: B023
        ((name, bundle),) = walks[0].tensors.items()
        assert torch.equal(bundle, values)
        writer = TensorWriter({name: -values})
        for index, (node, tensor) in enumerate(zip(walks[0].graph[2:], tensors, strict=True)):
            writer.restore_tensor(index, node, tensor, in_place=True, keeps_shape=False, rebinds=False)
        assert torch.equal(torch.stack(tensors).cpu(), -values)


@case
def the_step_waits_for_a_late_copy_and_the_host_does_not():
    model, counter = holder(torch.ones(1000).cuda(), torch.ones(9)), torch.ones(5).cuda()
    slot = Slot(TrainingState(roots=(model,), extra_tensors={"counter": counter}))
    for value in (1, 2):  # with and without the sums
        gate, syncs = slot.hold_stream(), fakecuda.host_syncs()
        pending = slot.start()
        counter += 1
        pending.before_step()
        for parameter in model:
            parameter.add_(1)
        assert not pending.done and fakecuda.host_syncs() == syncs
        gate.set()
        copied, tensors = pending.finish(), slot.image().tensors
        assert (copied.torn_reason, copied.finite, copied.all_finite) == ("", True, True)
        assert all(tensors[name].eq(value).all() for name in ("r0.p.0", "r0.p.1", "x.counter"))


@case
def a_state_on_the_host_with_a_batch_on_the_device():
    batch = torch.ones(5).cuda()
    slot = Slot(TrainingState(roots=(holder(torch.ones(9)),), extra_tensors={"batch": batch}))
    gate = fakecuda.hang()
    pending = slot.start()
    batch += 1
    pending.before_step()
    assert not pending.done
    gate.set()
    assert pending.finish().torn_reason == "" and slot.image().tensors["x.batch"].eq(1).all()


@case
def memory_is_not_reused_under_the_copy_and_not_kept_longer():
    model = holder(torch.ones(1 << 16).cuda())
    optimizer = torch.optim.SGD(model.parameters())
    state = optimizer.state[model[0]]
    state["average"] = torch.ones(1 << 16).cuda()
    slot = Slot(TrainingState(roots=(model,), optimizers=(optimizer,)))
    gate = slot.hold_stream()
    pending = slot.start()
    state["average"] = None
    other = torch.full((1 << 16,), 7.0, device="cuda")
    torch.cuda.current_stream().synchronize()
    before = torch.cuda.memory_allocated()
    pending.before_step()
    assert torch.cuda.memory_allocated() <= before - other.nbytes
    gate.set()
    assert pending.finish().torn_reason == "" and slot.image().tensors["o0.g0.0.average"].eq(1).all()


@case
def untracked_changes_are_found():
    changes = (
        lambda p: p.data[3].add_(1),
        lambda p: p.data.neg_(),
        lambda p: p.data.mul_(2),
    )
    model = holder(torch.linspace(1, 2, 1024).cuda())
    slot, expected = Slot(TrainingState(roots=(model,))), host(model[0])
    pending = slot.start()
    model[0].data = model[0].data + 1  # the copy keeps the memory that it started with
    assert pending.finish().torn_reason == "" and torch.equal(view_as_bits(slot.image().tensors["r0.p.0"]), expected)

    for change in changes:
        model = holder(torch.linspace(1, 2, 1024).cuda())
        slot = Slot(TrainingState(roots=(model,)))
        pending = slot.start()
        change(model[0])
        assert pending.finish().torn_reason
        expected, gate, syncs = host(model[0]), slot.hold_stream(), fakecuda.host_syncs()
        pending = slot.start()  # from now on the program's stream waits at once
        change(model[0])
        assert fakecuda.host_syncs() == syncs
        gate.set()
        assert pending.finish().torn_reason == "" and torch.equal(
            view_as_bits(slot.image().tensors["r0.p.0"]), expected
        )


@case
def values_that_are_not_finite_are_found():
    def found(tensor):
        return all(is_finite(part.wait()) for part in async_reads.read_extremes([tensor.cuda()]))

    for dtype in (torch.float32, torch.bfloat16, torch.complex64):
        for value in (3e38, float("inf"), -float("inf"), float("nan")):
            assert found(torch.tensor([1, value, 3e38], dtype=dtype)) is (value == 3e38), (dtype, value)
    for dtype in (each for name, each in DTYPES.items() if name.startswith("float8")):
        every = torch.arange(256).to(torch.uint8)
        good = every[every.view(dtype).float().isfinite()]
        assert found(good.view(dtype)) and is_finite(good.view(dtype))
        for bad in set(range(256)) - set(good.tolist()):
            spoilt = torch.cat([good, every[bad : bad + 1]]).view(dtype)
            assert not found(spoilt) and not is_finite(spoilt), (dtype, bad)
    many = holder(*(torch.ones(3).cuda() for _ in range(async_reads.REDUCTION_BATCH_SIZE + 2)))
    many[-1].data[1] = float("nan")
    assert not Slot(TrainingState(roots=(many,))).start().finish().finite


@case
def a_nan_that_appears_during_the_copy_is_seen():
    model, copy_all = holder(torch.ones(3).cuda()), copy_cuda.copy_all

    def spoil_and_copy(views, sources, **options):
        if any(source.data_ptr() == model[0].data_ptr() for source in sources):
            model[0].data[1:2].fill_(float("nan"))
        copy_all(views, sources, **options)

    with mock.patch.object(copy_cuda, "copy_all", spoil_and_copy):
        assert not Slot(TrainingState(roots=(model,))).start().finish().finite


@case
def a_wrong_guess_is_found_and_not_repeated():
    model = nn.Linear(4, 4).cuda()
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    slot = Slot(TrainingState(roots=(model,)))
    slot.start().finish()
    assert [guess.verify() for guess in slot.guesses] == [True] and "grad.r0.p.bias" not in slot.image().tensors
    model.bias.grad[2] = -0.0
    assert "grad.r0.p.bias" in [item.name for item in Collector().collect(slot.state).own]
    slot.start().finish()
    assert [guess.verify() for guess in slot.guesses] == [False]
    slot.start().finish()
    assert slot.guesses == [] and torch.equal(
        view_as_bits(slot.image().tensors["grad.r0.p.bias"]), host(model.bias.grad)
    )

    baseline, table, guesses = Baseline(), torch.ones(8).cuda(), []
    baseline.add_tensor(table)
    assert baseline.is_constant(table, guesses) and guesses.pop().verify()
    table.data += 1
    assert baseline.is_constant(table, guesses) and not guesses.pop().verify()
    assert not baseline.is_constant(table, guesses) and not guesses


@case
def memories_stay_pinned_while_they_are_used():
    slot = Slot(TrainingState(roots=(holder(torch.ones(9).cuda()),)))
    memories = [memoryview(mmap.mmap(-1, 1 << 16)) for _ in range(12)]
    slot.copier.set_buffers(memories)
    slot.copier._wait_for_threads()
    assert (fakecuda.stats["registered"], fakecuda.stats["unregistered"]) == (14, 2)
    for step in range(18):
        slot.shared, slot.own = memories[step % 6 * 2 :][:2]
        slot.state = TrainingState(roots=slot.state.roots, extra_tensors={"batch": torch.ones(step, device="cuda")})
        assert slot.start().finish().torn_reason == ""
    assert (fakecuda.stats["registered"], fakecuda.stats["unregistered"]) == (14, 2)
    slot.copier.release_buffers()
    assert fakecuda.stats["unregistered"] == 14


@case
def a_copy_pins_the_pieces_that_it_needs_and_crosses_no_border():
    slot, gate = Slot(of_many_pieces(), is_pinned=False), threading.Event()
    slot.copier._pinner._executor.submit(gate.wait, 60)  # the thread that pins ahead has not begun
    pageable, syncs = fakecuda.stats["pageable_bytes"], fakecuda.host_syncs()
    pending = slot.start()
    until(lambda: pending.done, "the copy has ended")
    assert (fakecuda.stats["pageable_bytes"], fakecuda.host_syncs()) == (pageable, syncs)
    by_program = sum(count for call, count in fakecuda.registrations.items() if call.thread == "MainThread")
    assert by_program <= slot.layout.own_bytes // PIECE + 2
    assert fakecuda.stats["registered"] <= slot.layout.total_bytes // PIECE + 4
    assert pending.finish().torn_reason == "" and is_copied(slot)
    gate.set()
    slot.copier.release_buffers()
    assert fakecuda.stats["unregistered"] == fakecuda.stats["registered"] and not slot.copier._pinner.failed_chunks


@case
def memory_that_is_pinned_in_part_still_works():
    fakecuda.pinned.REGISTRABLE = 8 * PIECE
    slot = Slot(of_many_pieces(), is_pinned=False)
    assert slot.start().finish().torn_reason == "" and is_copied(slot) and slot.copier._pinner.failed_chunks


@case
def with_one_connection_the_program_waits_for_no_more_than_one_round():
    slot = Slot(of_many_pieces(), is_pinned=False)
    of_program, copy_cuda.BATCH_TIMEOUT_S = torch.zeros(4, device="cuda"), 60
    hold = partial(fakecuda.hold_copies, stream=slot.copier._stream_for(of_program.device), least_bytes=1024)
    for value in (1, 2):  # with and without the sums
        first = hold()
        pending = slot.start(wants_checksum=True)
        until(first.reached.is_set, "the first round stands still")
        time.sleep(0.3)  # the thread may queue all that it wants
        of_program += 1
        until(torch.cuda.current_stream().query, "the program's kernel has run")
        read, later = async_reads.AsyncRead(of_program), hold()
        first.set()
        until(torch.cuda.current_stream().query, "the program's copy has ended")
        until(later.reached.is_set, "the second round is queued")
        later.set()
        assert read.wait().eq(value).all() and pending.finish().torn_reason == "" and is_copied(slot)


@case
def the_thread_does_not_wait_for_a_device_that_hangs():
    slot, copy_cuda.BATCH_TIMEOUT_S = Slot(of_many_pieces(), is_pinned=False), 0.05
    gate = slot.hold_stream()
    pending = slot.start()
    slot.copier.executor.submit(int).result(30)
    gate.set()
    assert pending.finish().torn_reason == "" and is_copied(slot)


@case
def memory_that_cannot_be_pinned_still_works():
    slot = Slot(TrainingState(roots=(holder(torch.ones(9).cuda()),)))
    assert slot.copier._pinner.failed_chunks == 2
    assert slot.start().finish().torn_reason == "" and slot.image().tensors["r0.p.0"].eq(1).all()


@case
def a_replica_that_stores_nothing_has_the_same_checksum():
    def checksum(change, **how):
        model = holder(torch.arange(99.0).cuda(), torch.arange(7).half().cuda(), torch.arange(5.0))
        if change is not None:
            model[change].data[1] = 7
        slot = Slot(TrainingState(roots=(model,)))
        copied = slot.start(wants_checksum=True, **how).finish()
        assert copied.torn_reason == "" and any(slot.shared[:512]) is not bool(how)
        return copied.checksum

    stored = checksum(None)
    others = [checksum(change, stores_shared=False) for change in (None, 0, 1, 2)]
    assert [other == stored for other in others] == [True, False, False, False]


@case
def a_restore_is_ordered_with_side_streams():
    model = holder(torch.ones(9).cuda())
    slot = Slot(TrainingState(roots=(model,)))
    slot.start().finish()
    drawn = torch.rand(4, device="cuda").cpu()
    side = torch.cuda.Stream()
    with torch.cuda.stream(side):
        fakecuda.busy(0.3)
        model[0].data.fill_(random.random())
    image = slot.image()
    image.meta["rng"]["cuda"][0][0] = 5  # the rank had another device then
    apply(slot.state, image)
    with torch.cuda.stream(side):
        assert model[0].cpu().eq(1).all()
    assert torch.equal(torch.rand(4, device="cuda").cpu(), drawn)


@case
def a_restore_leaves_a_device_alone_that_has_none_of_its_tensors():
    torch.cuda.init()
    slot = Slot(TrainingState(roots=(holder(torch.ones(9)),)))
    slot.start().finish()
    apply(slot.state, slot.image())
    assert fakecuda.host_syncs() == 0, fakecuda.syncs


@case
def a_fingerprint_is_that_of_the_host_and_does_not_wait():
    values = [torch.randn(50), torch.randn(7, 9).bfloat16(), torch.randn(3)]
    expected = fingerprint.fingerprint([holder(*values)])
    for places in (("cuda", "cuda", "cuda"), ("cpu", "cuda", "cuda"), ("cuda", "cuda", "cpu")):
        model = holder(*(value.clone().to(place) for value, place in zip(values, places, strict=True)))
        sample, gate = fingerprint.ParameterSample([model]), fakecuda.hang()
        late = sample.read()
        for parameter in model:
            parameter.add_(1)
        assert not late.is_ready
        gate.set()
        assert sample.compute() != expected == late.wait()


@case
def the_hash_of_a_batch_is_that_of_the_host_and_does_not_wait():
    x, y = torch.randn(9, 50).t(), torch.arange(7)
    expected = hash_batch(((x,), {"labels": y}))
    for place in ("cuda", "cpu"):
        batch, labels = x.cuda(), y.clone().to(place)
        gate, syncs = fakecuda.hang(), fakecuda.host_syncs()
        late = hash_batch(((batch,), {"labels": labels}))
        labels += 1
        other = hash_batch(((batch,), {"labels": labels}))
        assert not late.is_ready and fakecuda.host_syncs() == syncs
        gate.set()
        assert other.wait() != expected == late.wait()


@case
def memory_that_cannot_be_read_is_refused():
    model = holder(torch.ones(9).cuda())
    assert refuses(ValueError, lambda: as_bytes(model[0]))
    model[0].untyped_storage().resize_(0)
    assert refuses(CaptureError, lambda: Collector().collect(TrainingState(roots=(model,))))


if __name__ == "__main__":
    CASES[sys.argv[1]]()
