"""What programs may expect of CUDA: ``semantics.py CASE``. Gates hold the streams, so no case depends on speed."""

import copy
import io
import mmap
import os
import pickle
import sys
import threading
import time
import warnings
from contextlib import contextmanager

import fakecuda
import torch
from fakecuda import stats
from torch import cuda, nn

KIB = 1024


@contextmanager
def raises(kind, words):
    try:
        yield
    except kind as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"no {kind.__name__} with {words!r}")


def ones(count=256, **more):
    return torch.ones(count, device="cuda", **more)


def held(stream):
    with cuda.stream(stream):
        return fakecuda.hang()


def syncs_of(action):
    before = stats["host_syncs"]
    action()
    return stats["host_syncs"] - before


def training_gives_the_results_of_the_cpu():
    torch.manual_seed(0)
    layers = [nn.Conv1d(4, 4, 1), nn.BatchNorm1d(4), nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True)]
    models = [nn.Sequential(*layers)]
    models.append(copy.deepcopy(copy.deepcopy(models[0]).cuda()))
    x = torch.randn(3, 4, 8)
    for model, rows in zip(models, (x, x.cuda()), strict=True):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        for _ in range(2):
            y = model(rows)
            y[y > 0].square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
    file = io.BytesIO()
    torch.save(models[1].state_dict(), file)
    file.seek(0)
    loaded = torch.load(file)
    assert all(each.device == torch.device("cuda:0") for each in loaded.values())
    torch.testing.assert_close(loaded, models[0].state_dict(), check_device=False)
    with raises(RuntimeError, "same device"):
        ones() + torch.ones(256)


def numbers_work_as_operands():
    def compute(x):
        x[0] ^= 1 << 20
        return [
            x % 3,
            x & 1,
            x << 2,
            2 ** x[1:],
            x > 1.5,
            x + 1,
            x + 1.0,
            x.fmod(2.5),
            torch.where(x > 2, x, 0),
            7 % x[1],
        ]

    on_device, on_host = (compute(torch.arange(5, dtype=torch.int32, device=each)) for each in ("cuda", "cpu"))
    torch.testing.assert_close(on_device, on_host, check_device=False)


def tensors_can_be_pickled_and_compiled():
    x = pickle.loads(pickle.dumps(ones(2)))
    compiled = torch.compile(lambda x: (x * 2).nonzero() + x, backend="eager")  # its graph breaks in the middle
    assert x.is_cuda and compiled(x).tolist() == [[1, 1], [2, 2]]


def the_host_runs_ahead_of_the_device():
    gate = fakecuda.hang()
    model = nn.Sequential(nn.Embedding(8, 8), nn.Dropout(), nn.Linear(8, 8)).to_empty(device="cuda")
    optimizer, scaler = torch.optim.AdamW(model.parameters(), fused=True), torch.amp.GradScaler()
    tokens = torch.arange(8).cuda(non_blocking=True)
    with torch.autocast("cuda", torch.bfloat16):
        scaler.scale(nn.functional.cross_entropy(model(tokens), tokens)).backward()
    scaler.step(optimizer)
    scaler.update()
    assert stats["host_syncs"] == 0 and not cuda.current_stream().query()
    gate.set()
    cuda.synchronize()


def each_sync_is_counted_with_its_caller():
    x, pinned, event = ones(), torch.empty(256, pin_memory=True), cuda.current_stream().record_event()
    cuda.synchronize()
    waiting = [x[0].item, x.cpu, x.nonzero, x.tolist, lambda: x[x > 0], lambda: pinned.copy_(x), pinned.cuda,
               lambda: torch.empty(256).copy_(x, non_blocking=True), event.synchronize, cuda.synchronize]  # fmt: skip
    assert [syncs_of(each) for each in waiting] == [1] * len(waiting)
    not_waiting = [event.query, lambda: x[x.long()], lambda: pinned.copy_(x, non_blocking=True),
                   lambda: x.to("cpu", non_blocking=True), lambda: torch.ones(2).cuda(non_blocking=True)]  # fmt: skip
    assert not any(syncs_of(each) for each in not_waiting)
    before = fakecuda.host_syncs(__file__, main=True)
    thread = threading.Thread(target=cuda.synchronize)
    thread.start()
    thread.join()
    leaf = ones(requires_grad=True)
    leaf.register_hook(lambda _: cuda.synchronize())
    leaf.sum().backward()
    assert (fakecuda.host_syncs(__file__, main=True) - before, fakecuda.host_syncs(main=False)) == (1, 1)


def the_debug_mode_reports_syncs():
    x = ones(1)
    cuda.set_sync_debug_mode("error")
    with raises(RuntimeError, "synchronizing CUDA operation"):
        x.item()
    cuda.set_sync_debug_mode("warn")
    with warnings.catch_warnings(record=True) as seen:
        x.cpu()
    assert len(seen) == 1


def events_need_timing_and_completion():
    for kind in (cuda.Event, torch.Event):
        start, end = kind(enable_timing=True), kind(enable_timing=True)
        assert start.query()
        with raises(ValueError, "recorded"):
            start.elapsed_time(end)
        gate = fakecuda.hang()
        start.record()
        cuda._sleep(10_000_000)
        end.record()
        assert not end.query()
        with raises(RuntimeError, "completed"):
            start.elapsed_time(end)
        gate.set()
        end.synchronize()
        assert start.elapsed_time(end) >= 10
    with raises(ValueError, "enable_timing"):
        cuda.current_stream().record_event().elapsed_time(cuda.current_stream().record_event())


def a_slow_device_takes_longer():
    start, end = cuda.Event(enable_timing=True), cuda.Event(enable_timing=True)
    fakecuda.slow_down(30)
    start.record()
    fakecuda.busy(0.001)
    end.record()
    end.synchronize()
    assert start.elapsed_time(end) >= 30


def a_backward_runs_on_the_stream_of_its_forward():
    side, leaf, seen = cuda.Stream(), ones(requires_grad=True), []
    side.wait_stream(cuda.current_stream())
    with cuda.stream(side):
        y = leaf * 2
    y.register_hook(lambda _: seen.append(cuda.current_stream()))
    cuda.current_stream().wait_stream(side)
    y.sum().backward()
    assert seen == [side] and leaf.grad.sum().item() == 512


def a_backward_runs_in_its_own_thread():
    leaf, threads = ones(requires_grad=True), []
    leaf.register_hook(lambda _: threads.append(threading.get_ident()))
    leaf.sum().backward()
    assert len(threads) == 1 and threads != [threading.get_ident()]


def an_exception_in_a_backward_reaches_its_caller():
    def fail(_):
        raise torch.OutOfMemoryError("planted")

    for has_own_thread in (True, False):
        with cuda.stream(cuda.Stream()):
            y = ones(requires_grad=True) * 2
        y.register_hook(fail)
        with torch.autograd.set_multithreading_enabled(has_own_thread), raises(torch.OutOfMemoryError, "planted"):
            y.sum().backward()
        assert cuda.current_stream() == cuda.default_stream()


def a_future_carries_its_stream():
    side, future = cuda.Stream(), torch.futures.Future(devices=["cuda:0"])
    gate = held(side)
    with cuda.stream(side):
        future.set_result(ones())
    total = future.then(lambda done: done.value() * 2).wait().sum()
    assert not cuda.current_stream().query()
    gate.set()
    assert total.item() == 512


def a_block_is_reused_on_its_own_stream_only():
    side, address = cuda.Stream(), ones().data_ptr()
    with cuda.stream(side):
        assert ones().data_ptr() != address
    x = ones()
    assert x.data_ptr() == address
    gate = held(side)
    x.record_stream(side)
    del x
    other = ones()
    assert other.data_ptr() != address
    gate.set()
    side.synchronize()
    assert ones().data_ptr() == address


def memory_is_counted_and_limited():
    x = ones(1)
    assert (cuda.memory_allocated(), stats["bytes"]) == (512, 4)
    x = ones(KIB)
    x.untyped_storage().resize_(0)
    assert (cuda.memory_allocated(), cuda.max_memory_allocated()) == (0, 4 * KIB + 512)
    x.untyped_storage().resize_(4 * KIB)
    assert x.fill_(2).sum().item() == 2 * KIB
    fakecuda.limit_memory(16 * KIB)
    ones(2 * KIB)
    ones(3 * KIB)  # fits after the cache is released
    with raises(torch.OutOfMemoryError, "CUDA out of memory"):
        ones(4 * KIB)
    cuda.empty_cache()
    assert cuda.mem_get_info() == (12 * KIB, 16 * KIB)


def conversions_need_temporary_memory():
    def extra_kib(action):
        cuda.reset_peak_memory_stats()
        action()
        return (cuda.max_memory_allocated() - cuda.memory_allocated()) // KIB

    x, pinned = ones((32, 32), dtype=torch.int32), torch.empty(32, 32, dtype=torch.int32, pin_memory=True)
    assert extra_kib(lambda: x.sum(dtype=torch.int64)) == extra_kib(x.sum) == 8
    assert extra_kib(lambda: x.sum(dtype=torch.int32)) == 0
    assert extra_kib(lambda: x.view(torch.bfloat16).sum(dtype=torch.float32)) == 0
    assert (extra_kib(lambda: pinned.copy_(x)), extra_kib(lambda: pinned.copy_(x.t()))) == (0, 4)


def pinned_memory_is_reused_after_its_copies():
    gate, pinned = fakecuda.hang(), torch.ones(256).pin_memory()
    address, x = pinned.data_ptr(), pinned.cuda(non_blocking=True)
    del pinned
    other = torch.zeros(256, pin_memory=True)
    assert other.data_ptr() != address
    gate.set()
    assert x.sum().item() == 256
    assert torch.empty(200, pin_memory=True).data_ptr() == address


def registered_ranges_do_not_overlap():
    memory, runtime = torch.frombuffer(mmap.mmap(-1, 16 * KIB), dtype=torch.uint8), cuda.cudart()
    address = memory.data_ptr()
    assert runtime.cudaHostRegister(address, 8 * KIB, 0) == 0 and memory.is_pinned()
    assert runtime.cudaHostRegister(address + 4 * KIB, 8 * KIB, 0) == 712
    with raises(torch.AcceleratorError, "already mapped"):
        ones()
    with raises(torch.AcceleratorError, "invalid argument"):
        memory.cuda()
    assert [runtime.cudaHostUnregister(address) for _ in range(2)] == [0, 713]
    assert (stats["registered"], stats["unregistered"], memory.is_pinned()) == (1, 1, False)


def one_connection_lets_a_waiting_kernel_hold_up_other_streams():
    fakecuda.streams.HAS_ONE_CONNECTION = True
    x, y, side, pinned = ones(), ones(), cuda.Stream(), torch.empty(256, pin_memory=True)
    gate = fakecuda.hold_copies(stream=side, least_bytes=1)
    with cuda.stream(side):
        pinned.copy_(x, non_blocking=True)
    y += 1
    cuda.current_stream().synchronize()  # a copy alone holds up no kernel
    with cuda.stream(side):
        x += 1
    y += 1
    time.sleep(0.2)
    assert not cuda.current_stream().query()
    gate.set()
    cuda.synchronize()


def a_failed_kernel_breaks_the_device():
    x, gate = ones(), fakecuda.hang()
    x[(x * 999).long()]
    event = cuda.current_stream().record_event()
    gate.set()
    for action in (cuda.synchronize, event.query, ones, x.cpu):
        with raises(torch.AcceleratorError, "CUDA error: device-side assert triggered"):
            action()


def random_numbers_are_drawn_at_the_launch():
    torch.manual_seed(3)
    x, on_host = ones(), torch.get_rng_state()
    gate, state = fakecuda.hang(), cuda.get_rng_state()
    first, second = nn.functional.dropout(x), nn.functional.dropout(x)
    cuda.set_rng_state(state)
    again = nn.functional.dropout(x)
    gate.set()
    assert first.equal(again) and not first.equal(second) and on_host.equal(torch.get_rng_state())
    own = torch.Generator("cuda").manual_seed(3)
    cuda.manual_seed(3)
    assert torch.randn(4, device="cuda", generator=own).equal(torch.randn(4, device="cuda"))


def the_import_does_not_open_the_driver():
    torch.manual_seed(0)
    assert cuda.device_count() == 1 and not cuda.is_initialized() and threading.active_count() == 1
    if os.fork() == 0:
        os._exit(ones().sum().item() != 256)
    assert os.wait()[1] == 0
    assert cuda.is_available() and not cuda.is_initialized() and threading.active_count() == 2


def a_loader_pins_its_batches():
    x = ones(2)
    batches = torch.utils.data.DataLoader(torch.ones(4, 2), batch_size=2, num_workers=1, pin_memory=True)
    assert [(b.is_pinned(), (b.cuda(non_blocking=True) @ x).sum().item()) for b in batches] == [(True, 4)] * 2


if __name__ == "__main__":
    globals()[sys.argv[1]]()
