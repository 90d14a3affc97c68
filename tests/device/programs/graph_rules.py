"""What programs may expect of CUDA graphs: ``graph_rules.py CASE``. No case depends on speed."""

import copy
import mmap
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext

import fakecuda
import torch
from fakecuda import stats
from semantics import ones, raises
from torch import cuda, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

FORBIDDEN = "operation not permitted when stream is capturing"
INVALIDATED = "previous error during capture"


def captured(function, **settings):
    """Return a graph of the function, and the function's result."""
    graph = cuda.CUDAGraph()
    with cuda.graph(graph, **settings):
        result = function()
    return graph, result


@contextmanager
def failing_capture(words=INVALIDATED, **settings):
    """Capture the block, and expect this error at the end. torch does not restore the current stream then."""
    with cuda.stream(cuda.current_stream()), raises(RuntimeError, words), cuda.graph(cuda.CUDAGraph(), **settings):
        yield


def in_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def small_model(dropout=0.0):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 8), nn.LayerNorm(8), nn.Dropout(dropout), nn.Linear(8, 8)).cuda()


def train(make_optimizer, *, is_graphed):
    """Return the weights after two eager steps on a side stream, and four more that may be replays."""
    model, batch = small_model(dropout=0.3), ones(8)
    optimizer = make_optimizer(model.parameters())

    def step():
        optimizer.zero_grad()
        checkpoint(model, batch, use_reentrant=False).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()

    side = cuda.Stream()
    side.wait_stream(cuda.current_stream())
    with side:
        step()
        step()
    cuda.current_stream().wait_stream(side)
    run = captured(step)[0].replay if is_graphed else step
    for _ in range(4):
        batch.normal_()
        run()
    return [each.tolist() for each in model.parameters()]


def a_capture_executes_nothing():
    x = ones(2)
    graph, y = captured(lambda: x.add_(1) * 3)
    assert x.tolist() == [1, 1] and y.isnan().all()
    graph.replay()
    graph.replay()
    assert (x.tolist(), y.tolist()) == ([3, 3], [9, 9])
    assert (stats["captures"], stats["replays"]) == (1, 2)


def an_operator_without_a_meta_kernel_is_captured():
    library = torch.library.Library("graph_rules", "DEF")
    library.define("count(Tensor(a!) x) -> Tensor")
    library.impl("count", lambda x: x.add_(1).sum(), "CPU")
    x = ones(2)
    graph, total = captured(lambda: torch.ops.graph_rules.count(x))
    assert x.tolist() == [1, 1]
    graph.replay()
    assert total.item() == 4


def a_replay_is_invisible_to_python_and_autograd():
    calls = []

    class Watch(TorchDispatchMode):
        def __torch_dispatch__(self, op, types, args=(), kwargs=None):
            calls.append(op)
            return op(*args, **kwargs or {})

    model, x = small_model(), ones(8)
    model.register_forward_hook(lambda *_: calls.append("forward"))
    model[0].weight.register_hook(lambda _: calls.append("backward"))
    graph, _ = captured(lambda: model(x.mul_(2)).sum().backward())
    version = x._version
    with Watch():
        graph.replay()
    assert x[0].item() == 2 and x._version == version and calls == ["forward", "backward"]
    assert model[3].bias.grad.tolist() == [1] * 8


def a_replay_is_queued_on_the_current_stream():
    x, side = ones(1), cuda.Stream()
    graph, _ = captured(lambda: x.add_(1))
    with side:
        gate, syncs = fakecuda.hang(), stats["host_syncs"]
        graph.replay()
    assert stats["host_syncs"] == syncs and x.item() == 1
    gate.set()
    side.synchronize()
    assert x.item() == 2


def a_replay_uses_the_addresses_and_scalars_of_the_capture():
    x, factor = ones(2), torch.tensor(2.0)
    graph, _ = captured(lambda: x.mul_(factor))
    factor.fill_(10)
    old, x.data = x.data, ones(2)
    graph.replay()
    assert (old.tolist(), x.tolist()) == ([2, 2], [1, 1])
    address = old.data_ptr()
    del old
    unrelated = ones(2)
    graph.replay()
    assert unrelated.data_ptr() == address and unrelated.tolist() == [2, 2]


def a_replay_reads_and_writes_pinned_memory():
    source, result, x = torch.ones(2).pin_memory(), torch.zeros(2).pin_memory(), ones(2)
    graph, _ = captured(lambda: result.copy_(x.copy_(source, non_blocking=True) * 2, non_blocking=True))
    source.fill_(4)
    graph.replay()
    cuda.synchronize()
    assert result.tolist() == [8, 8]


def a_private_pool_stays_reserved_for_its_graph_and_its_tensors():
    x = ones()
    graph, y = captured(lambda: (x + 1) * 2)
    cuda.empty_cache()
    assert (cuda.memory_allocated(), cuda.memory_reserved()) == (2 * x.nbytes, 3 * x.nbytes)
    with cuda.graph.default_capture_stream:
        outside = ones()
    assert cuda.memory_reserved() == 4 * x.nbytes
    del graph, outside
    cuda.empty_cache()
    assert cuda.memory_reserved() == 2 * x.nbytes
    del y
    cuda.empty_cache()
    assert cuda.memory_reserved() == x.nbytes


def graphs_that_share_a_pool_overwrite_each_other():
    x = ones(1)
    for pool in (None, cuda.graph_pool_handle()):
        first, _result = captured(lambda: (x + 1) * 2, pool=pool)
        second, y = captured(lambda: x * 7, pool=pool or first.pool())
        separate, z = captured(lambda: x * 7)
        for graph in (separate, second, first):
            graph.replay()
        assert (y.item(), z.item()) == (2, 7)
    first.reset()
    second.reset()
    with raises(RuntimeError, "use_count > 0"):
        captured(lambda: x + 1, pool=pool)


def a_block_that_another_stream_used_is_not_reused_in_the_capture():
    side = cuda.Stream()

    def addresses():
        x = ones()
        x.record_stream(side)
        first = x.data_ptr()
        del x
        return first, ones().data_ptr(), ones().data_ptr()

    _, (first, second, third) = captured(addresses)
    assert first != second == third


def a_capture_follows_events_to_other_streams():
    x, y, side, unrelated = ones(1), ones(1), cuda.Stream(), cuda.Stream()

    def fork_and_join():
        assert cuda.is_current_stream_capturing() and not side.is_capturing()
        side.wait_stream(cuda.current_stream())
        with side:
            assert cuda.is_current_stream_capturing() and torch.Stream.is_capturing(side)
            x.add_(1)
        with unrelated:
            y.add_(1)
        cuda.current_stream().wait_stream(side)

    graph, _ = captured(fork_and_join)
    cuda.synchronize()
    assert (x.item(), y.item()) == (1, 2) and not side.is_capturing() and not cuda.is_current_stream_capturing()
    graph.replay()
    assert (x.item(), y.item()) == (2, 2)


def unjoined_work_is_an_error():
    x, side = ones(1), cuda.Stream()
    with failing_capture("unjoined work"):
        side.wait_stream(cuda.current_stream())
        cuda.current_stream().wait_stream(side)
        with side:
            x.add_(1)
    with side:
        assert x.item() == 1


def dependencies_cannot_cross_the_border_of_a_capture():
    earlier = cuda.Stream().record_event()
    with failing_capture(), raises(RuntimeError, "dependency created on uncaptured work"):
        earlier.wait()
    with failing_capture(), raises(RuntimeError, "legacy stream"):
        cuda.default_stream().wait_stream(cuda.current_stream())
    with failing_capture():
        event, other = cuda.current_stream().record_event(), cuda.CUDAGraph()
        with cuda.Stream():
            other.capture_begin()
            with raises(RuntimeError, "merge of separate capture"):
                event.wait()
            with raises(RuntimeError, INVALIDATED):
                other.capture_end()
    for use in (event.query, event.wait):
        with raises(RuntimeError, "invalid argument"):
            use()


def the_methods_of_a_graph_have_an_order():
    graph, x = cuda.CUDAGraph(), ones(1)
    with raises(RuntimeError, "non-default stream"):
        graph.capture_begin()
    with raises(RuntimeError, "capture"):  # the words depend on the version
        graph.replay()
    with raises(RuntimeError, "without a preceding successful capture"):
        graph.pool()
    with cuda.Stream():
        graph.capture_begin()
        with cuda.Stream(), raises(RuntimeError, "same stream"):
            graph.capture_end()
        with warnings.catch_warnings(record=True) as warned:
            graph.capture_end()
        assert "Graph is empty" in str(warned[0].message)
        with raises(RuntimeError, "already owns"):
            graph.capture_begin()
    graph.reset()
    with cuda.graph(graph):
        x.add_(1)
    graph.replay()
    assert x.item() == 2
    with raises(TypeError, "cannot pickle"):
        copy.deepcopy(graph)


def only_a_relaxed_capture_may_end_in_another_thread():
    x, side = ones(1), cuda.Stream()

    def end():
        with side:
            graph.capture_end()

    for mode, outcome in (("global", raises(RuntimeError, "from another thread")), ("relaxed", nullcontext())):
        graph = cuda.CUDAGraph()
        with side:
            graph.capture_begin(capture_error_mode=mode)
            x.add_(1)
        with outcome:
            in_thread(end)
    graph.replay()
    assert x.item() == 2


def a_wait_for_captured_work_invalidates_the_capture_in_each_mode():
    x, pinned = ones(1), torch.ones(1).pin_memory()
    other, _ = captured(lambda: x + 1)
    calls = (
        (x.item, FORBIDDEN),
        (x.nonzero, FORBIDDEN),
        (lambda: pinned.copy_(x), FORBIDDEN),
        (cuda.synchronize, FORBIDDEN),
        (lambda: in_thread(cuda.synchronize), FORBIDDEN),
        (lambda: cuda.current_stream().query(), FORBIDDEN),
        (lambda: in_thread(cuda.current_stream().synchronize), FORBIDDEN),
        (other.replay, FORBIDDEN),
        (lambda: cuda.current_stream().record_event().query(), "event last recorded in a capturing stream"),
        (lambda: cuda.current_stream().record_event().synchronize(), "event last recorded in a capturing stream"),
    )
    for mode in ("global", "thread_local", "relaxed"):
        for call, words in calls:
            with failing_capture(capture_error_mode=mode):
                with raises(torch.AcceleratorError, words):
                    call()
                with raises(torch.AcceleratorError, INVALIDATED):
                    x.add_(1)
    assert x.item() == 1


def torch_refuses_a_pageable_copy_before_cuda_sees_it():
    x, graph = ones(1), cuda.CUDAGraph()
    with cuda.graph(graph):
        for call in (x.cpu, x.tolist, lambda: x.copy_(torch.ones(1), non_blocking=True)):
            with raises(RuntimeError, "unless the CPU tensor is pinned"):
                call()
        x.add_(1)
    graph.replay()
    assert x.item() == 2


def the_mode_decides_which_threads_may_make_unsafe_calls():
    x, side, runtime = ones(1), cuda.Stream(), cuda.cudart()
    event, memory = side.record_event(), torch.frombuffer(mmap.mmap(-1, 4096), dtype=torch.uint8)

    def register():
        if code := runtime.cudaHostRegister(memory.data_ptr(), memory.nbytes, 0):
            assert code == 900
            x.add_(0)  # raises the pending error
        assert runtime.cudaHostUnregister(memory.data_ptr()) == 0

    def allocate_pinned(kept=[]):  # noqa: B006
        kept.append(torch.empty(1, pin_memory=True))
        x.add_(0)

    def on_side(call):
        with side:
            call()

    for call in (event.query, event.synchronize, side.query, side.synchronize, x.item, register, allocate_pinned, ones):
        for mode, allowed in (("global", ()), ("thread_local", ("other",)), ("relaxed", ("own", "other"))):
            for thread, run in (("own", on_side), ("other", lambda call: in_thread(lambda: on_side(call)))):
                if thread in allowed:
                    with cuda.graph(cuda.CUDAGraph(), capture_error_mode=mode):
                        x.add_(1)
                        run(call)
                else:
                    with failing_capture(capture_error_mode=mode), raises(torch.AcceleratorError, FORBIDDEN):
                        run(call)


def other_threads_may_launch_during_a_global_capture():
    x, y, pinned = ones(1), ones(1), torch.zeros(1).pin_memory()

    def launch():
        pinned.copy_(y.add_(1), non_blocking=True)
        return cuda.current_stream().record_event()

    _, (_, event) = captured(lambda: (x.add_(1), in_thread(launch)))
    event.synchronize()
    assert (x.item(), pinned.item()) == (1, 2)


def a_replay_draws_from_the_current_random_state():
    def draw():
        return torch.rand(4, device="cuda") + torch.randn(4, device="cuda")

    torch.manual_seed(1)
    before = cuda.get_rng_state()
    graph, drawn = captured(draw)
    assert cuda.get_rng_state().equal(before)
    torch.manual_seed(2)
    start, expected, end = cuda.get_rng_state(), [draw() for _ in range(3)], cuda.get_rng_state()
    cuda.set_rng_state(start)
    gate, found = fakecuda.hang(), []
    for _ in range(3):
        graph.replay()
        found.append(drawn.clone())
    assert cuda.get_rng_state().equal(end)
    gate.set()
    assert torch.stack(found).equal(torch.stack(expected)) and not found[0].equal(found[1])


def a_capture_can_rewind_a_generator_but_not_reseed_it():
    torch.manual_seed(1)
    generator, graph = cuda.default_generators[0], cuda.CUDAGraph()
    with cuda.graph(graph):
        state = cuda.get_rng_state()
        first = torch.rand(4, device="cuda")
        cuda.set_rng_state(state)
        again = torch.rand(4, device="cuda")
        with raises(RuntimeError, "only if new seed is the same"):
            cuda.manual_seed(2)
        for call in (generator.get_offset, generator.seed, generator.clone_state, lambda: generator.set_offset(0)):
            with raises(RuntimeError, "during CUDA graph capture"):
                call()
    graph.replay()
    assert first.equal(again)


def another_generator_must_be_registered():
    own, graph = torch.Generator("cuda").manual_seed(3), cuda.CUDAGraph()
    twin, x = own.clone_state(), ones(4)
    if torch.__version__ < "2.14":  # later versions register it at its first use
        with cuda.graph(cuda.CUDAGraph()), raises(RuntimeError, "not registered"):
            x.add_(1).normal_(generator=own)
        graph.register_generator_state(own)
    with cuda.graph(graph):
        x.normal_(generator=own.graphsafe_get_state())
    graph.replay()
    assert x.equal(ones(4).normal_(generator=twin)) and own.get_state().equal(twin.get_state())


def graphed_training_equals_eager_training():
    for make in (
        lambda weights: torch.optim.SGD(weights, 0.1, momentum=0.9),
        lambda weights: torch.optim.Adam(weights, capturable=True),
        lambda weights: torch.optim.AdamW(weights, capturable=True, foreach=False),
        lambda weights: torch.optim.AdamW(weights, ones(()) / 100, capturable=True, fused=True),
    ):
        assert train(make, is_graphed=True) == train(make, is_graphed=False)


def adam_must_be_capturable():
    with raises(RuntimeError, "capturable is False"):
        train(torch.optim.Adam, is_graphed=True)


def graphed_callables_equal_their_modules():
    def gradients(model):
        torch.manual_seed(1)
        for _ in range(3):
            model.zero_grad()
            model(torch.randn(8, device="cuda")).square().sum().backward()
        return [each.grad.tolist() for each in model.parameters()]

    graphed = cuda.make_graphed_callables(small_model(0.3), (ones(8),))
    assert gradients(graphed) == gradients(small_model(0.3)) and stats["replays"] == 6


def an_assertion_in_a_graph_fails_in_the_replay():
    x = ones(1)
    graph, _ = captured(lambda: torch._assert_async(x.sub_(0.5) > 0, "planted"))
    graph.replay()
    gate = fakecuda.hang()
    graph.replay()
    gate.set()
    for call in (cuda.synchronize, graph.replay, x.item):
        with raises(torch.AcceleratorError, "device-side assert"):
            call()


def an_assertion_after_a_graph_sees_the_replay():
    x = ones(1)
    graph, y = captured(lambda: x.sub_(0.5).log())
    graph.replay()
    torch._assert_async(y.isfinite())
    cuda.synchronize()
    graph.replay()
    with raises(torch.AcceleratorError, "device-side assert"):
        torch._assert_async(y.isfinite())
        cuda.synchronize()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
